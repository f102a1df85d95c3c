"""MONAI's SegResNet, and DPO of TRL with PEFT's LoRA, under FSDP2. It imports nothing of hpcai.

Arguments: a directory, into which rank 0 saves each set-up's weights before and after training.
"""

import sys
from pathlib import Path

import datasets
import monai
import peft
import tokenizers
import torch
import torch.distributed as dist
import transformers
import trl
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

STEPS = 6
WORDS = [f"w{number}" for number in range(60)]


def weights_of(model):
    for module in model.modules():
        if hasattr(module, "reshard"):
            module.reshard()
    return torch.cat([x.full_tensor().flatten() for x in model.parameters()]).detach()


def segment(policy, micro_batches):
    # Three levels only: on maps of 2 x 2 x 2, PyTorch's bf16 convolution gives NaN on some CPUs.
    model = monai.networks.nets.SegResNet(blocks_down=(1, 2, 2), blocks_up=(1, 1))
    for module in (*model.down_layers, *model.up_layers, model):
        fully_shard(module, mp_policy=policy)
    before = weights_of(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    dice = monai.losses.DiceCELoss(to_onehot_y=True, softmax=True)
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(STEPS):
        for _ in range(micro_batches):
            scan = monai.data.MetaTensor(torch.randn(1, 1, 16, 16, 16))
            loss = dice(model(scan).float(), (scan > 0).long())
            assert isinstance(loss, monai.data.MetaTensor)
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return before, weights_of(model)


def tokenizer_of_words():
    vocabulary = {word: number for number, word in enumerate(["<pad>", "<end>", *WORDS])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<pad>"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<end>"
    )


def preferences():
    def text():
        return "".join(f" {WORDS[number]}" for number in torch.randint(len(WORDS), (6,)))

    rows = [{"prompt": text(), "chosen": text(), "rejected": text()} for _ in range(48)]
    return datasets.Dataset.from_list(rows)


class ShardedDPOTrainer(trl.DPOTrainer):
    """accelerate offers FSDP2 only on GPUs, so the program shards the model, and keeps DDP off."""

    def shard(self, policy):
        for module in (*self.model.get_base_model().model.layers, self.model):
            fully_shard(module, mp_policy=policy)
        self.accelerator.prepare_model = lambda model, *args, **kwargs: model


def prefer(policy, micro_batches):
    config = transformers.LlamaConfig(
        vocab_size=64,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=3,
        num_attention_heads=4,
    )
    arguments = trl.DPOConfig(
        str(folder / "trainer"),
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=micro_batches,
        learning_rate=1e-2,
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = ShardedDPOTrainer(
        transformers.LlamaForCausalLM(config),
        args=arguments,
        train_dataset=preferences(),
        processing_class=tokenizer_of_words(),
        peft_config=peft.LoraConfig(r=4, target_modules="all-linear"),
    )
    trainer.shard(policy)
    before = weights_of(trainer.model)
    trainer.train()
    return before, weights_of(trainer.model)


folder = Path(sys.argv[1])
dist.init_process_group("gloo")
SET_UPS = {
    "SegResNet, accumulation": (segment, MixedPrecisionPolicy(), 2),
    "SegResNet, bf16": (segment, MixedPrecisionPolicy(torch.bfloat16), 1),
    "SegResNet, both": (segment, MixedPrecisionPolicy(torch.bfloat16), 2),
    "DPO, bf16": (prefer, MixedPrecisionPolicy(torch.bfloat16, torch.float32), 1),
    "DPO, both": (prefer, MixedPrecisionPolicy(torch.bfloat16, torch.float32), 2),
}
weights = {}
for name, (train, *options) in SET_UPS.items():
    torch.manual_seed(0)
    weights[name] = train(*options)
if dist.get_rank() == 0:
    torch.save(weights, folder / "weights.pt")
dist.destroy_process_group()
