"""transformers' Trainer over MPI: mpirun -n 2 python examples/torch_trainer.py"""

import torch
import torch.distributed as dist
import transformers

import hpcai.torch  # noqa: F401 (Trainer then chooses the backend "mpi", which hpcai provides)

config = transformers.GPT2Config(
    vocab_size=16, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
)
counting = [(start + torch.arange(8)) % 16 for start in range(256)]  # the model learns to count
arguments = transformers.TrainingArguments(
    "runs/trainer", max_steps=30, learning_rate=0.01, disable_tqdm=True
)
samples = [{"input_ids": tokens, "labels": tokens} for tokens in counting]
trainer = transformers.Trainer(
    transformers.GPT2LMHeadModel(config), arguments, train_dataset=samples
)
loss = trainer.train().training_loss
if trainer.is_world_process_zero():
    print(f"{dist.get_world_size()} ranks over {dist.get_backend()}: loss {loss:.2f}")
