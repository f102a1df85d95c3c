"""What --guard finds, and its cost.

python -m bench.training.guard flips    # plant bit flips in runs on 4 thread ranks
python -m bench.training.guard clean    # count false alarms
mpirun -bind-to core -n 2 python -m bench.training.guard cost
"""

from __future__ import annotations

import contextlib
import statistics
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from time import perf_counter
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import (
    print_header,
    print_on_root,
    print_row,
    silenced,
    table_header,
    table_row,
)
from hpcai import ops
from hpcai.comm.communicator import Communicator
from hpcai.errors import SilentCorruption
from hpcai.parallel.pipeline import Pipeline
from hpcai.train import loop
from hpcai.train.optional import guard

RANKS = 4
EVERY = 5
STEPS = 11
ROUNDING = 1e-6
"""Parameters, which are below 1, have changed beyond rounding if one differs by more than this."""

KINDS = {
    "weights": "memory: a weight, in any step",
    "optimizer": "memory: optimizer state, in any step",
    "update": "register: the optimizer's kernel, once, in any step",
    "core": "register: every matrix product of a rank, from any step on",
    "product": "register: one matrix product, in a checked step",
    "gradient": "memory: a gradient, in a checked step",
    "payload": "payload: in a checked step",
    "received": "payload: the sum that a rank receives, in any step",
    "unchecked product": "register: one matrix product, in a step that is not checked",
    "unchecked payload": "payload: a gradient before the sum, in a step that is not checked",
}
PROMISED = [kind for kind in KINDS if not kind.startswith("unchecked")]


class Flip(NamedTuple):
    """A planted fault.

    Attributes:
        step: counted from 1.
        place: the element's position in its array, from 0 to 1.
        call: which of the step's calls it hits.
    """

    kind: str
    rank: int
    step: int
    bit: int
    place: float = 0.5
    call: int = 0


def flip_bit(array: Any, flip: Flip) -> None:
    """Invert one bit of one element."""
    if array.size:
        bits = array.view(f"u{array.itemsize}")
        index = np.unravel_index(int(flip.place * array.size), array.shape)
        bit = flip.bit % (8 * array.itemsize)
        bits[index] ^= 1 << bit


@contextlib.contextmanager
def planted(flip: Flip) -> Iterator[list[int]]:
    """Plant a fault in the runs within this context.

    Yields a list that gets the step of each flipped bit.
    """
    local = threading.local()
    flipped = list[int]()

    def strike(array: Any) -> None:
        flip_bit(array, flip)
        flipped.append(local.step)

    def due(*kinds: str) -> bool:
        is_faulty_rank = getattr(local, "rank", None) == flip.rank
        if not is_faulty_rank or flip.kind.removeprefix("unchecked ") not in kinds:
            return False
        if flip.kind == "core":
            return bool(local.step >= flip.step)
        if local.step != flip.step:
            return False
        local.calls += 1
        return bool(local.calls == flip.call + 1)

    def step(run: Any) -> None:
        local.rank = getattr(local, "rank", run.comm.rank)  # the number before any rank has left
        local.step = run.progress.step + 1
        local.calls = 0
        if due("weights"):
            strike(run.replica.params)
        if due("optimizer"):
            strike(list(run.replica.buffers.optimizer.values())[-(flip.bit % 2)])
        originals["_step"](run)

    def product(out: Any, *arguments: Any) -> Any:
        originals["matmul_into"](out, *arguments)
        if due("core", "product"):
            strike(out)
        return out

    def update(*arguments: Any) -> None:
        originals["adam_into"](*arguments)
        if due("update"):
            strike(arguments[(0, 2, 3)[flip.bit % 3]])

    def backward(
        self: Any, plan: Any, micros: Any, params: Any, grads: Any, *more: Any, **named: Any
    ) -> Any:
        result = originals["run"](self, plan, micros, params, grads, *more, **named)
        if grads is not None and due("gradient"):
            strike(grads.flat)
        return result

    def allreduce(self: Communicator, x: Any, *more: Any, **named: Any) -> Any:
        is_gradient = getattr(x, "dtype", None) == np.float32
        if is_gradient and flip.kind == "unchecked payload" and due("payload"):
            strike(x)
        result = originals["allreduce"](self, x, *more, **named)
        if is_gradient and due("received"):
            strike(x)
        return result

    def exchange(name: str) -> Callable[..., Any]:
        def call(self: Communicator, x: Any) -> None:
            originals[name](self, x)
            is_targeted = flip.kind in ("payload", "received") and x.nbytes > 16 * self.size
            if is_targeted and due(flip.kind):
                # the row from another rank
                strike(x[(self.rank + 1 + flip.bit % (self.size - 1)) % self.size])

        return call

    patches: list[tuple[Any, str, Any]] = [
        (loop, "_step", step),
        (ops, "matmul_into", product),
        (ops, "adam_into", update),
        (Pipeline, "run", backward),
        (Communicator, "allreduce", allreduce),
        *((Communicator, name, exchange(name)) for name in ("alltoall", "allgather")),
    ]
    originals = {name: getattr(owner, name) for owner, name, _ in patches}
    with contextlib.ExitStack() as stack:
        for patch in patches:
            stack.enter_context(mock.patch.object(*patch))
        yield flipped


def train(ranks: int = RANKS, samples: int = 640, **options: Any) -> hpcai.Trained:
    """Train a small network with --guard on thread ranks, silently."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal((samples + 32, 16), np.float32)
    y = (x @ rng.standard_normal((16, 16))).argmax(1)
    data = x[:samples], y[:samples], x[samples:], y[samples:]
    defaults: dict[str, Any] = {
        "model": "mlp",
        "data": data,
        "hidden": (16,),
        "batch": 32,
        "steps": STEPS,
        "checkpoint_steps": 0,
        "auto_options": (),
    }
    with (
        tempfile.TemporaryDirectory() as folder,
        silenced(),
    ):
        chosen: dict[str, Any] = (
            defaults | {"guard": True, "guard_every": EVERY, "run_dir": folder} | options
        )

        def program(comm: Communicator) -> hpcai.Trained:
            trained = hpcai.fit(comm=comm, **chosen)
            assert trained.parameters  # reads them while the folder exists
            return trained

        return hpcai.run_threads(ranks, program)[0]


def draw(kind: str, rng: np.random.Generator) -> Flip:
    """Return a random flip of this kind."""
    steps = [step for step in range(2, STEPS) if not kind.startswith("unchecked") or step % EVERY]
    step = rng.choice([EVERY, 2 * EVERY] if kind in ("product", "gradient", "payload") else steps)
    calls = {"product": 10, "unchecked product": 5, "gradient": 2, "payload": 3}.get(kind, 1)
    return Flip(
        kind,
        int(rng.integers(RANKS)),
        int(step),
        int(rng.integers(32)),
        rng.random(),
        int(rng.integers(calls)),
    )


def outcome(flip: Flip, clean: dict[str, Any]) -> tuple[str, int]:
    """Return how a run with this flip ends, and the steps from the flip to its discovery."""
    with planted(flip) as flipped:
        try:
            trained = train()
        except SilentCorruption as error:
            named = "misnamed"
            if flip.rank in error.ranks:
                named = {1: "named", 2: "link"}.get(len(error.ranks), "misnamed")
            found_at_step = int(str(error).partition(" step ")[2].partition(";")[0])
            return named, found_at_step - flipped[0]
    assert flipped, flip
    if trained.summary["guard"]["corruptions"]:
        return "repeated", 0
    change = max(
        float(np.abs(trained.parameters[name] - value).max()) for name, value in clean.items()
    )
    return "harmless" if change <= ROUNDING else "missed", 0


def flips(count: int, kinds: list[str]) -> None:
    """Print a row for each kind of fault."""
    clean = train().parameters
    columns = ("named", "link", "misnamed", "repeated", "harmless", "missed")
    print_header("flip", *columns, "most steps")
    for kind in kinds:
        rng = np.random.default_rng(list(KINDS).index(kind))
        outcomes = [outcome(draw(kind, rng), clean) for _ in range(count)]
        counts = Counter(name for name, _ in outcomes)
        cells = [counts[column] for column in columns]
        print_row(KINDS[kind], *cells, max((steps for _, steps in outcomes)))


def cost(steps: int) -> None:
    """Print the cost of plain, unchecked and checked steps, which take turns in one run.

    An unchecked step differs from a plain one by less than the noise, so the guard's own work in it
    is timed too.
    """
    comm = hpcai.init()
    times = dict[str, list[float]]()
    step = loop._step
    after_step = loop.after_step
    # a step after another kind does not count
    turns = ["checked", "", *["plain"] * 5, "", *["unchecked"] * 5]
    spent = Counter[str]()

    def timed(run: Any) -> None:
        turn = run.progress.step % len(turns)
        guarded = run.callbacks, run.decide_step
        if 0 < turn < 7:
            run.callbacks, run.decide_step = [], None
        spent.clear()
        began = perf_counter()
        step(run)
        after_step(run)
        times.setdefault(turns[turn], []).append(perf_counter() - began)
        times.setdefault(f"within {turns[turn]}", []).append(
            spent["decide"] + spent["after_step"] - spent["decide_step"]
        )
        run.callbacks, run.decide_step = guarded

    def timing(module: Any, name: str) -> Any:
        function = getattr(module, name)

        def call(*arguments: Any) -> Any:
            began = perf_counter()
            result = function(*arguments)
            spent[name] += perf_counter() - began  # type: ignore[assignment]
            return result

        return mock.patch.object(module, name, call)

    rng = np.random.default_rng(0)
    data = rng.random((20_000, 784), np.float32), rng.integers(10, size=20_000)
    text = f"text:{hpcai.__path__[0]}/comm/communicator.py"
    models: dict[str, dict[str, Any]] = {
        "the default: mlp, digits": {"steps": 6 * steps},
        "the same with `--compress int8`": {"steps": 6 * steps, "compress": "int8"},
        "mlp 784-1024-1024-10, batch 256": {
            "data": data,
            "hidden": (1024, 1024),
            "batch": 256,
            "steps": steps,
        },
        "gpt, 4 layers of 128, batch 8": {"data": text, "batch": 8, "steps": steps // 2},
    }
    rates = (1, 10, 100, 500, 2000)
    lines = [
        machine(comm),
        table_header("model", "step", "unchecked", "of which the guard", "checked", *rates),
    ]
    for name, options in models.items():
        times.clear()
        with (
            tempfile.TemporaryDirectory() as folder,
            silenced(),
            mock.patch.object(loop, "_step", timed),
            mock.patch.object(loop, "after_step", return_value=None),
            mock.patch.object(guard, "_is_scheduled", lambda run, number: number % len(turns) == 1),
            timing(guard, "decide"),
            timing(guard.StepGuard, "after_step"),
            timing(guard.steps, "decide_step"),
        ):
            hpcai.fit(
                guard=True, checkpoint_steps=0, run_dir=comm.on_root(lambda: folder), **options
            )
            comm.barrier()
        medians = [
            statistics.median(times[kind])
            for kind in ("plain", "unchecked", "within unchecked", "checked")
        ]
        plain, unchecked, within, checked = comm.allreduce(np.array(medians), "mean", out="new")
        shares = [
            f"{(checked - plain + (every - 1) * within) / every / plain:.1%}" for every in rates
        ]
        ratios = [f"{unchecked / plain:.3f}x", f"{within / plain:.2%}", f"{checked / plain:.2f}x"]
        lines.append(table_row(name, f"{1e3 * plain:.2f} ms", *ratios, *shares))
    print_on_root(comm, "\n".join(lines))


def main() -> None:
    """Run one of the three measurements."""
    parser = new_parser("training.guard", __doc__)
    parser.add_argument("part", choices=("flips", "clean", "cost"))
    parser.add_argument(
        "--count",
        type=int,
        help="flips of each kind (125), clean steps (100,000), or timed steps (300)",
    )
    parser.add_argument(
        "--kinds", nargs="+", choices=KINDS, default=list(KINDS), help="of flips (all)"
    )
    parser.add_argument("--seed", type=int, default=0, help="of the clean run")
    arguments = parser.parse_args()
    if arguments.part == "flips":
        flips(arguments.count or 125, arguments.kinds)
    elif arguments.part == "clean":
        steps = arguments.count or 100_000
        summary = train(3, 32_000, steps=steps, guard_every=20, seed=arguments.seed).summary
        print(f"{summary['steps']:,} steps: {summary['guard']}")
    else:
        cost(arguments.count or 300)


if __name__ == "__main__":
    main()
