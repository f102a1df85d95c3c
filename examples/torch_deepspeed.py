"""DeepSpeed on CPUs: train a small llama with ZeRO, then run it with tensor parallelism.

    pip install deepspeed ninja transformers
    DS_ACCELERATOR=cpu mpirun -n 2 hpcai torch examples/torch_deepspeed.py 3    # ZeRO's stage

Nothing here is specific to hpcai. DeepSpeed's inference needs all ranks on one node.
"""

import os
import sys

import deepspeed
import torch
from transformers import LlamaConfig, LlamaForCausalLM


def new_model():
    """Return the same llama on all ranks."""
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=64,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=4,
    )
    return LlamaForCausalLM(config)


deepspeed.init_distributed()
rank = torch.distributed.get_rank()
model = new_model()
engine, *_ = deepspeed.initialize(
    model=model,
    optimizer=torch.optim.AdamW(model.parameters(), 0.01),
    config={"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": int(sys.argv[1])}},
)
tokens = torch.randint(64, (4, 16), generator=torch.Generator().manual_seed(rank))
for step in range(5):
    loss = engine(tokens, labels=tokens).loss
    engine.backward(loss)
    engine.step()
    if rank == 0:
        print(f"step {step}: loss {loss.item():.4f}")

ranks = torch.distributed.get_world_size()
if int(os.environ["LOCAL_SIZE"]) == ranks:
    prompt = torch.arange(8)[None]
    expected = new_model()(prompt).logits
    split = deepspeed.init_inference(
        new_model(), dtype=torch.float32, tensor_parallel={"tp_size": ranks}
    )
    error = (split(prompt).logits - expected).abs().max().item()
    if rank == 0:
        print(f"tensor parallelism: the logits differ by {error:.0e}")
