"""The program that whole_steps.py launches: plain PyTorch, which asks for Gloo.

Its arguments are the fields of a `Workload` as JSON, and the socket on which it is asked for steps.
"""

from __future__ import annotations

import json
import os
import re
import resource
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from bench.harness import link
from bench.harness.jobs import answer_lines


def network_of(workload: Any) -> nn.Module:
    """Return GPT-2, a llama on bytes, or blocks of Linear and GELU."""
    if workload.context:
        from transformers import LlamaConfig, LlamaForCausalLM

        config = LlamaConfig(
            vocab_size=256,
            hidden_size=workload.width,
            intermediate_size=4 * workload.width,
            num_hidden_layers=workload.blocks,
            num_attention_heads=workload.width // 64,
            use_cache=False,
        )
        return LlamaForCausalLM(config)
    if workload.blocks == 0:
        from transformers import GPT2Config, GPT2LMHeadModel

        return GPT2LMHeadModel(GPT2Config(n_embd=workload.width))
    layers = (nn.Linear(workload.width, workload.width) for _ in range(workload.blocks))
    return nn.Sequential(*(nn.Sequential(layer, nn.GELU()) for layer in layers))


def wrapped(network: Any, workload: Any) -> nn.Module:
    """Return the model under DDP or FSDP2, or without communication."""
    if workload.wrapper == "DDP":
        return nn.parallel.DistributedDataParallel(network, gradient_as_bucket_view=workload.views)
    if workload.wrapper == "FSDP2":
        from torch.distributed.fsdp import fully_shard

        for block in network.model.layers if workload.context else network:
            fully_shard(block, reshard_after_forward=workload.reshard)
        fully_shard(network)
    return network


def memory_bytes() -> int:
    """Return this process's proportional set size, in which shared pages count in part."""
    (kib,) = re.findall(r"^Pss: +(\d+)", Path("/proc/self/smaps_rollup").read_text(), re.MULTILINE)
    return 1024 * int(kib)


def main() -> None:
    workload = SimpleNamespace(**json.loads(sys.argv[1]))
    cores = sorted(os.sched_getaffinity(0))  # torchrun binds no rank
    os.sched_setaffinity(0, [cores[int(os.environ["LOCAL_RANK"]) % len(cores)]])
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    dtype = getattr(torch, workload.dtype)
    network = network_of(workload).to(dtype)
    model_bytes = sum(parameter.nbytes for parameter in network.parameters())
    model = wrapped(network, workload)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    torch.manual_seed(1 + dist.get_rank())
    tokens = torch.randint(50257, (1, workload.rows))
    if workload.context:
        tokens = tokens.reshape(-1, workload.context) % 256
    x = torch.randn(workload.rows, workload.width, dtype=dtype)

    def step(_: str) -> str:
        sent = link.sent_bytes()
        dist.barrier()
        faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        began = time.perf_counter()
        optimizer.zero_grad()
        if workload.blocks and not workload.context:
            loss = (model(x) - x).float().square().mean()
        else:
            loss = model(tokens, labels=tokens).loss
        loss.backward()
        optimizer.step()
        seconds = time.perf_counter() - began
        dist.barrier()
        report = {
            "seconds": seconds,
            "faults": resource.getrusage(resource.RUSAGE_SELF).ru_minflt - faults,
            "sent": link.sent_bytes() - sent,
            "model": model_bytes,
            "memory": memory_bytes(),
            "loss": loss.item(),
        }
        return json.dumps(report)

    answer_lines(sys.argv[2], step)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
