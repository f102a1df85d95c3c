"""`python -m hpcai.torch --compare gloo`: times Gloo and hpcai, in alternating blocks."""

from __future__ import annotations

import functools
import itertools
import os
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from hpcai.comm import Communicator, votes
from hpcai.errors import HpcaiError, UsageError
from hpcai.torch.backend import start
from hpcai.torch.gradients.hooks import hook

SIZES = {"1 KiB": 1 << 10, "64 KiB": 1 << 16, "1 MiB": 1 << 20, "16 MiB": 1 << 24}

WIDTHS = (784, 1024, 1024, 10)
"""The layer widths of the MLP whose step is timed."""

BATCH = 32
"""The samples of a rank in that step."""

ROW_S = 5.0
"""After this time a row of the table begins no more blocks."""

BLOCK_S = 0.1
"""The intended time of a block."""

MIN_BLOCKS = 3
MAX_CALLS = 1000

Call = Callable[[], Any]


def run(world: Communicator) -> None:
    """Print the table on rank 0. Collective.

    Raises: UsageError (one rank); HpcaiError (the backends' results differ).
    """
    if world.size == 1:
        raise UsageError(
            "--compare expected at least 2 ranks, got 1: start it with mpirun -n 2 or srun"
        )
    start.ignoring_master_addr.add(os.getpid())
    # The lossless codec would compress the benchmark's zeros to nothing.
    os.environ.setdefault("HPCAI_LOSSLESS", "0")
    if os.environ["MASTER_ADDR"] == "127.0.0.1":  # else Gloo listens at the host's address
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("hpcai")
    show = functools.partial(print, flush=True) if world.rank == 0 else lambda text: None
    show(f"{'your nodes':<28}{'gloo':>12}{'hpcai':>12}{'gloo / hpcai':>15}")
    for name, calls in _rows(dist.new_group(backend="gloo")):
        results = [call() for call in calls]
        if not votes.all_true(world, torch.allclose(*results, rtol=1e-4, atol=1e-6)):
            raise HpcaiError(
                f"{name}: the results of Gloo and hpcai differ; run python -m hpcai.doctor on "
                "these ranks"
            )
        gloo_s, hpcai_s = _time_alternately(calls)
        ratio = statistics.median(
            theirs / ours for theirs, ours in zip(gloo_s, hpcai_s, strict=True)
        )
        gloo_ms = 1e3 * statistics.median(gloo_s)
        hpcai_ms = 1e3 * statistics.median(hpcai_s)
        show(f"{name:<28}{gloo_ms:9.3f} ms{hpcai_ms:9.3f} ms{ratio:15.2f}")
    show(
        f"The model is an MLP {'-'.join(map(str, WIDTHS))} with {BATCH} samples a rank. More "
        "computation a step lowers the gain."
    )
    # The groups stay. Freeing Gloo's group right after a call can hang: its destructor holds the
    # GIL, which its threads need.


def _rows(gloo: Any) -> Iterator[tuple[str, tuple[Call, Call]]]:
    """Yield each row's name, and its call over Gloo and over hpcai.

    A call returns a tensor that both must agree on.
    """
    for name, nbytes in SIZES.items():
        yield f"all-reduce of {name}", (_allreduce(nbytes, gloo), _allreduce(nbytes, None))
    yield "DDP step", (_step(gloo), _step(None))
    yield "DDP step with --symmetric", (_step(gloo, views=True), _step(None, views=True))


def _allreduce(nbytes: int, group: Any) -> Call:
    """Return a call that all-reduces `nbytes` of f32 over the group, and returns the tensor."""
    x = torch.zeros(nbytes // 4)

    def call() -> torch.Tensor:
        x[-1] = dist.get_rank()
        dist.all_reduce(x, group=group)
        return x

    return call


def _step(group: Any, views: bool = False) -> Call:
    """Return a training step, which returns the last layer's bias.

    views: whether gradients are views of the buckets.
    """
    torch.manual_seed(0)
    layers: list[Any] = []
    for inputs, outputs in itertools.pairwise(WIDTHS):
        layers += [torch.nn.Linear(inputs, outputs), torch.nn.ReLU()]
    layers.pop()  # no ReLU after the last layer
    model = DistributedDataParallel(
        torch.nn.Sequential(*layers), process_group=group, gradient_as_bucket_view=views
    )
    if views and group is None:
        hook(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    torch.manual_seed(1 + dist.get_rank())
    x = torch.randn(BATCH, WIDTHS[0])
    y = torch.randint(WIDTHS[-1], (BATCH,))

    def step() -> torch.Tensor:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        return layers[-1].bias

    return step


def _time_alternately(calls: Sequence[Call]) -> list[list[float]]:
    """Return for each call its seconds in each block.

    All ranks get the same times, so they make the same calls.
    """
    for call in calls:
        call()  # DistributedDataParallel rebuilds its buckets in the second step
    counts = [max(1, min(MAX_CALLS, round(BLOCK_S / _time_block(call, 1)))) for call in calls]
    times: list[list[float]] = [[] for _ in calls]
    spent_s = 0.0
    while spent_s < ROW_S or len(times[0]) < MIN_BLOCKS:
        for call, count, blocks in zip(calls, counts, times, strict=True):
            blocks.append(_time_block(call, count))
            spent_s += count * blocks[-1]
    return times


def _time_block(call: Call, count: int) -> float:
    """Make the call `count` times, and return its mean seconds on the slowest rank."""
    start.all_ranks().barrier()
    began = time.perf_counter()
    for _ in range(count):
        call()
    seconds = (time.perf_counter() - began) / count
    return start.all_ranks().allreduce_object(seconds, max)
