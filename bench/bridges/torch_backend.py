"""The torch.distributed backend "hpcai" against Gloo, interleaved, with one thread a rank.

    # all-reduces and all steps
    mpirun -n 2 python -m bench.bridges.torch_backend
    # Trainer's row needs transformers
    mpirun -n 4 python -m bench.bridges.torch_backend --only steps
    # all-reduces of 1 KiB to 64 MiB
    mpirun -n 1 python -m bench.bridges.torch_backend --only calls
    GLIBC_TUNABLES= mpirun -n 2 python -m bench.bridges.torch_backend --only ddp
    bench/two_hosts.sh 10gbit 1 python -m bench.bridges.torch_backend --only compressed

The fourth command leaves malloc as it is without `import hpcai.torch`.

Sums and losses are compared before anything is timed. A block's time is the slowest rank's; ratios
are medians over blocks that followed each other.
"""

from __future__ import annotations

import importlib.util
import itertools
import math
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import hpcai.torch
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_on_root, print_row, table_header, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from hpcai.torch.backend.calls import CompletedWork

SIZES = {
    "1 KiB": 1 << 10,
    "64 KiB": 1 << 16,
    "1 MiB": 1 << 20,
    "16 MiB": 1 << 24,
    "64 MiB": 1 << 26,
}
WIDTHS = (784, 1024, 1024, 10)
WIDE = (784, 2048, 2048, 10)
BATCH = 128
MANY_SMALL = (784, *[64] * 199, 10)
"""The widths of a model of 400 small tensors."""

Sides = dict[str, Callable[[], Any]]


def main() -> None:
    """Compare, and print the tables."""
    parser = new_parser("bridges.torch_backend", __doc__)
    parser.add_argument("--blocks", type=int, default=15)
    parser.add_argument("--only", choices=("calls", "steps", "ddp", "fsdp", "compressed"))
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("hpcai")
    comm = hpcai.init()
    gloo = dist.new_group(backend="gloo")
    print_on_root(
        comm, f"{comm.size} ranks, one thread each, {arguments.blocks} blocks. {machine(comm)}\n"
    )
    if arguments.only in (None, "calls"):
        calls(comm, gloo, arguments.blocks)
    if arguments.only in (None, "steps") and comm.size > 1:
        overview(comm, gloo, arguments.blocks)
    for name, sides in (("ddp", ddp_sides), ("fsdp", fsdp_sides)):
        if arguments.only in (None, name) and comm.size > 1:
            steps(comm, sides(gloo), arguments.blocks)
    if arguments.only == "compressed":
        compressed_steps(comm, gloo, arguments.blocks)
    dist.destroy_process_group()


def calls(comm: Any, gloo: Any, blocks: int) -> None:
    """Time the all-reduce of f32 tensors."""
    print_on_root(
        comm, table_header("all_reduce", "Gloo", "hpcai", "ratio", "in symmetric memory", "ratio")
    )
    ratios: list[tuple[float, float]] = []
    for name, nbytes in SIZES.items():
        tensors = [
            torch.zeros(nbytes // 4),
            torch.zeros(nbytes // 4),
            hpcai.torch.symmetric_empty(nbytes // 4),
        ]
        for x, group in zip(tensors, (gloo, None, None), strict=True):
            x.copy_(torch.arange(nbytes // 4) % 1000 + comm.rank)
            dist.all_reduce(x, group=group)
        assert torch.equal(tensors[0], tensors[1])
        assert torch.equal(tensors[0], tensors[2])
        for x in tensors:
            x.zero_()
        sides: Sides = {
            "gloo": lambda x=tensors[0]: dist.all_reduce(x, group=gloo),  # type: ignore[misc]
            "hpcai": lambda x=tensors[1]: dist.all_reduce(x),  # type: ignore[misc]
            "symmetric": lambda x=tensors[2]: dist.all_reduce(x),  # type: ignore[misc]
        }
        times = interleaved(comm, sides, blocks, max(2, min(200, (1 << 24) // nbytes)))
        ratios.append((ratio(times, "gloo", "hpcai"), ratio(times, "gloo", "symmetric")))
        if comm.rank == 0:
            gloo_s, ours_s, symmetric_s = (1e6 * statistics.median(times[side]) for side in sides)
            plain, symmetric = ratios[-1]
            print_row(
                name,
                f"{gloo_s:.1f} us",
                f"{ours_s:.1f} us",
                f"{plain:.1f}",
                f"{symmetric_s:.1f} us",
                f"{symmetric:.1f}",
            )
    if comm.rank == 0:
        plain, symmetric = (
            statistics.geometric_mean(column) for column in zip(*ratios, strict=True)
        )
        print(f"| geometric mean | | | {plain:.1f} | | {symmetric:.1f} |\n")


def ratio(times: dict[str, list[float]], side: str, to: str) -> float:
    """Return how many times as long a side takes as another."""
    return median_ratio(times[side], times[to])


def network(widths: Sequence[int] = WIDTHS) -> torch.nn.Sequential:
    """Linear layers and ReLU, the same on all ranks."""
    torch.manual_seed(0)
    layers: list[torch.nn.Module] = []
    for a, b in itertools.pairwise(widths):
        layers += [torch.nn.Linear(a, b), torch.nn.ReLU()]
    return torch.nn.Sequential(*layers[:-1])


def step_of(
    net: Any, keep: bool = False, batch: int = BATCH, lr: float = 0.01
) -> Callable[[], float]:
    """A step of SGD with momentum on this rank's batch; returns the loss.

    keep: whether gradients are set to 0, not dropped.
    """
    optimizer = torch.optim.SGD(net.parameters(), lr, 0.9)
    source = torch.Generator().manual_seed(dist.get_rank())
    x = torch.randn(batch, WIDTHS[0], generator=source)
    y = torch.randint(0, WIDTHS[-1], (batch,), generator=source)

    def step() -> float:
        optimizer.zero_grad(set_to_none=not keep)
        loss = torch.nn.functional.cross_entropy(net(x), y)
        loss.backward()
        optimizer.step()
        return loss.item()

    return step


def reducing_nothing(views: bool) -> Any:
    """DistributedDataParallel without its reductions: what it costs over any backend."""
    net = DistributedDataParallel(network(), gradient_as_bucket_view=views)
    net.register_comm_hook(None, lambda state, bucket: CompletedWork(bucket.buffer()).get_future())
    return net


def in_symmetric_memory() -> Any:
    """DistributedDataParallel with its buckets in memory that the ranks share."""
    net = DistributedDataParallel(network(), gradient_as_bucket_view=True)
    hpcai.torch.hook(net)
    return net


def with_barrier(step: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a step so that ranks wait for each other after it, as with any exchange."""

    def both() -> Any:
        loss = step()
        hpcai.init().barrier()
        return loss

    return both


def copies(step: Callable[[], Any]) -> int:
    """Return how many gradients a step copies into buckets and back."""
    lengths = {a * b for a, b in itertools.pairwise(WIDTHS)}  # those of the matrices
    with torch.profiler.profile(record_shapes=True) as seen:
        step()
    copied = [event for event in seen.events() if event.name in ("aten::copy_", "aten::mul")]
    return sum(math.prod(event.input_shapes[0]) in lengths for event in copied)


def ddp_sides(gloo: Any) -> Sides:
    """Return the variants of DistributedDataParallel, and steps without any exchange."""
    return {
        "DDP, Gloo": step_of(DistributedDataParallel(network(), process_group=gloo)),
        "DDP, Gloo, gradients as views": step_of(
            DistributedDataParallel(network(), process_group=gloo, gradient_as_bucket_view=True)
        ),
        "DDP, hpcai": step_of(DistributedDataParallel(network())),
        "DDP, hpcai, gradients as views": step_of(
            DistributedDataParallel(network(), gradient_as_bucket_view=True)
        ),
        "DDP, hpcai, buckets in symmetric memory": step_of(in_symmetric_memory()),
        "DDP, hpcai, the same, gradients set to 0": step_of(in_symmetric_memory(), keep=True),
        "DDP that reduces nothing": step_of(reducing_nothing(views=False)),
        "DDP that reduces nothing, gradients as views": step_of(reducing_nothing(views=True)),
        "no exchange, but ranks wait for each other": with_barrier(step_of(network())),
        "no exchange": step_of(network()),
    }


def compressed_steps(comm: Any, gloo: Any, blocks: int) -> None:
    """Time DDP's step at batch 8 with PyTorch's hooks over Gloo, and with hpcai's."""

    def model(group: Any = None, **options: Any) -> Any:
        return DistributedDataParallel(
            network(WIDE), process_group=group, gradient_as_bucket_view=True, **options
        )

    nets = {"Gloo": model(gloo), "hpcai": model()}
    halving = {
        "fp16": default_hooks.fp16_compress_hook,
        # PyTorch refuses this hook by its name without NCCL.
        "bf16": lambda group, bucket: default_hooks.bf16_compress_hook(group, bucket),
    }
    for name, hook in halving.items():
        net = nets[f"Gloo, {name}"] = model(gloo)
        net.register_comm_hook(gloo, hook)
    for rank in (1, 4):  # one bucket, since this hook mixes up several over Gloo
        net = nets[f"Gloo, PowerSGD of rank {rank}"] = model(gloo, bucket_cap_mb=100)
        state = powerSGD_hook.PowerSGDState(gloo, rank, start_powerSGD_iter=2)
        net.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    for name in ("none", "bf16", "fp8", "int8", "auto"):
        net = nets[f"hpcai, {name}"] = model()
        hpcai.torch.hook(net, name)

    # This model learns its batch by heart, and subnormal gradients would slow it down.
    sides = {side: step_of(net, batch=8, lr=1e-5) for side, net in nets.items()}
    losses = {side: [step() for _ in range(5)] for side, step in sides.items()}
    times = interleaved(comm, sides, blocks, 3)
    if comm.rank == 0:
        print_header("backend, hook", "step", "over hpcai's int8", "fifth loss")
        for side, values in times.items():
            median = f"{1e3 * statistics.median(values):.1f} ms"
            slower = ratio(times, side, "hpcai, int8")
            print_row(side, median, f"{slower:.2f}", f"{losses[side][-1]:.5f}")


def sharded(group: Any) -> Any:
    """FSDP2 with each linear layer as a unit."""
    net = network()
    mesh = DeviceMesh.from_group(group, "cpu")
    for layer in net:
        if isinstance(layer, torch.nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(net, mesh=mesh)


def fsdp_sides(gloo: Any) -> Sides:
    """FSDP2 over both backends."""
    return {
        "FSDP2, Gloo": step_of(sharded(gloo)),
        "FSDP2, hpcai": step_of(sharded(dist.group.WORLD)),
    }


def overview(comm: Any, gloo: Any, blocks: int) -> None:
    """Time each kind of step over Gloo, over hpcai, and over a fake group that sends nothing.

    The fake group's time over hpcai's is the share of a step that is PyTorch's own, which no
    backend can shorten.
    """
    fake = dist.new_group()
    fake.allreduce = lambda tensors, options: CompletedWork(tensors)
    groups = {"gloo": gloo, "hpcai": dist.group.WORLD, "fake": fake}
    unsharding = groups | {"fake": fake_backend()}

    def ddp(widths: Sequence[int], batch: int) -> Sides:
        nets = {
            side: DistributedDataParallel(network(widths), process_group=group)
            for side, group in groups.items()
        }
        for side in ("gloo", "hpcai"):
            nets[f"{side}, views"] = DistributedDataParallel(
                network(widths), process_group=groups[side], gradient_as_bucket_view=True
            )
        hpcai.torch.hook(nets["hpcai, views"])
        return {side: step_of(net, batch=batch) for side, net in nets.items()}

    def show(name: str, times: dict[str, list[float]]) -> None:
        symmetric = (
            f"{ratio(times, 'gloo, views', 'hpcai, views'):.2f}" if "gloo, views" in times else ""
        )
        gloo_ms = 1e3 * statistics.median(times["gloo"])
        share = ratio(times, "fake", "hpcai")
        print_on_root(
            comm,
            table_row(
                name,
                f"{gloo_ms:.1f} ms",
                f"{ratio(times, 'gloo', 'hpcai'):.2f}",
                symmetric,
                f"{100 * share:.0f} %",
            ),
        )

    print_on_root(
        comm,
        table_header("step", "Gloo", "ratio", "`--symmetric`, against views", "PyTorch's share"),
    )
    rows: dict[str, Callable[[], Sides]] = {
        "DDP, MLP, batch 128": lambda: ddp(WIDTHS, BATCH),
        "DDP, MLP, batch 8 (communication-bound)": lambda: ddp(WIDTHS, 8),
        "DDP, 400 small tensors, batch 8": lambda: ddp(MANY_SMALL, 8),
        "FSDP2, MLP, batch 128": lambda: {
            side: step_of(sharded(group)) for side, group in unsharding.items()
        },
    }
    for name, make in rows.items():
        sides = make()
        require_same_losses(
            name, {side: [step() for _ in range(3)] for side, step in sides.items()}
        )
        show(name, interleaved(comm, sides, blocks, 2))
    if importlib.util.find_spec("transformers") and importlib.util.find_spec("accelerate"):
        show(
            "Trainer, GPT-2 of 3.7 M parameters, 32 tokens",
            trainer_times(comm, groups, max(3, blocks // 3)),
        )
    if comm.rank == 0:
        print()


def fake_backend() -> Any:
    """Return a group of PyTorch's backend that sends nothing.

    FSDP2 runs on it, but DistributedDataParallel does not.
    """
    import torch.testing._internal.distributed.fake_pg  # noqa: F401 (registers the backend)

    return dist.new_group(backend="fake")


def require_same_losses(name: str, losses: dict[str, list[float]]) -> None:
    """End the benchmark if a side that exchanges gradients has other losses than Gloo's."""
    for side, values in losses.items():
        if side != "fake" and not torch.allclose(
            torch.tensor(values), torch.tensor(losses["gloo"]), rtol=1e-4
        ):
            raise SystemExit(
                f"{name}: {side} computes something else: {values}, not {losses['gloo']}"
            )


def trainer_times(comm: Any, groups: dict[str, Any], blocks: int) -> dict[str, list[float]]:
    """Return the seconds of a Trainer's step in each block.

    A block is a new Trainer, whose first two steps are not counted.
    """
    import transformers

    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            ends.append(time.perf_counter())

    config = transformers.GPT2Config(
        vocab_size=2048,
        n_positions=32,
        n_embd=256,
        n_layer=4,
        n_head=4,
        bos_token_id=0,
        eos_token_id=0,
    )
    tokens = torch.randint(2048, (64, 32), generator=torch.Generator().manual_seed(0))
    samples = [{"input_ids": row, "labels": row} for row in tokens]
    options = {
        "per_device_train_batch_size": 1,
        "save_strategy": "no",
        "disable_tqdm": True,
        "ddp_find_unused_parameters": False,
    }
    times: dict[str, list[float]] = {side: [] for side in groups}
    losses: dict[str, list[float]] = {side: [] for side in groups}
    for side in [*groups] * blocks:
        ends: list[float] = []
        dist.group.WORLD = groups[side]  # Trainer takes the default group
        torch.manual_seed(0)
        with tempfile.TemporaryDirectory() as folder:
            arguments = transformers.TrainingArguments(
                folder, max_steps=8, use_cpu=True, report_to="none", **options
            )
            trainer = transformers.Trainer(
                transformers.GPT2LMHeadModel(config),
                arguments,
                train_dataset=samples,
                callbacks=[Clock()],
            )
            trainer.remove_callback(transformers.PrinterCallback)
            losses[side].append(trainer.train().training_loss)
        times[side].append(max(comm.allgather_object((ends[-1] - ends[1]) / (len(ends) - 2))))
    dist.group.WORLD = groups["hpcai"]
    require_same_losses("Trainer", losses)
    return times


def steps(comm: Any, sides: Sides, blocks: int) -> None:
    """Time training steps with a batch of 128 per rank."""
    losses = {side: [step() for _ in range(5)] for side, step in sides.items()}
    first, *_ = sides
    exchanging = {
        side: values
        for side, values in losses.items()
        if "no exchange" not in side and "nothing" not in side
    }
    for side, values in exchanging.items():
        if not torch.allclose(torch.tensor(values), torch.tensor(losses[first]), rtol=1e-4):
            raise SystemExit(f"{side} computes something else: {values}, not {losses[first]}")
    copied = {side: copies(step) for side, step in sides.items()}
    times = interleaved(comm, sides, blocks, 2)
    if comm.rank == 0:
        print_header(
            f"MLP {'-'.join(map(str, WIDTHS))}, step",
            "median",
            f"{first} takes so many times as long",
            "matrices copied",
        )
        for side, values in times.items():
            median = 1e3 * statistics.median(values)
            print_row(side, f"{median:.2f} ms", f"{ratio(times, first, side):.2f}", copied[side])
        print()


if __name__ == "__main__":
    main()
