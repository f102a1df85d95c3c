"""Generation against transformers, against the memory's speed, and against static batches.

    mpirun -n 2 python -m bench.serving [--part steps|lengths|arrivals] [--no-transformers]

A gpt of 26 million parameters with random weights, f32. transformers has the same weights, and a
thread on each core; hpcai has a rank of one thread on each. Sides take turns. steps: the time of a
token. lengths: a queue of requests whose answers have exponentially distributed lengths, 16 at
once. arrivals: latencies of requests that come at random.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from time import perf_counter
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "2")

import numpy as np

import hpcai
from bench import random_gpt
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_on_root, print_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from hpcai.comm.communicator import Communicator
from hpcai.inference.engine import Engine, GenerationRequest
from hpcai.nn import gpt
from hpcai.ops import blas
from hpcai.parallel import mesh as meshes

SHAPE = gpt.Shape(layers=8, width=512, heads=8, context=1024)
SLOTS = 16
"""Concurrent requests."""

PROMPT = 32
"""The tokens of a prompt."""

MEAN_ANSWER = 64
"""The mean tokens of an answer."""


def prompt(i: int) -> tuple[int, ...]:
    return tuple(np.random.default_rng(i).integers(0, SHAPE.tokens, PROMPT).tolist())


class Transformers:
    """The same model in transformers, which computes `count` answers in step."""

    def __init__(self) -> None:
        import torch
        from transformers import DynamicCache, GPT2Config, GPT2LMHeadModel

        self.torch = torch
        self.cache = DynamicCache
        torch.set_num_threads(os.cpu_count() or 1)
        sizes = {
            "n_embd": SHAPE.width,
            "n_layer": SHAPE.layers,
            "n_head": SHAPE.heads,
            "n_positions": SHAPE.context,
        }
        config = GPT2Config(
            vocab_size=SHAPE.tokens,
            bos_token_id=0,
            eos_token_id=0,
            activation_function="gelu",
            tie_word_embeddings=False,
            **sizes,
        )
        self.model = GPT2LMHeadModel(config).eval()
        self._fill()

    def _fill(self) -> None:
        """Copy the weights of random_gpt. torch has no other initial values to offer than ours."""
        restored = random_gpt.restored(shape=SHAPE)
        ours = {
            layer.name: params
            for layer, params in zip(restored.model.layers, restored.params, strict=True)
        }
        put = self.torch.from_numpy
        state = {
            "transformer.wte.weight": ours["embedding"]["token"],
            "transformer.wpe.weight": ours["embedding"]["position"],
        }
        state |= {f"transformer.ln_f.{key}": x for key, x in ours["head/norm"].items()}
        state["lm_head.weight"] = ours["head"]["token"]
        names = {
            "attention/norm": "ln_1",
            "attention/qkv": "attn.c_attn",
            "attention/out": "attn.c_proj",
        }
        names |= {"hidden/norm": "ln_2", "hidden/up": "mlp.c_fc", "hidden/down": "mlp.c_proj"}
        for i in range(SHAPE.layers):
            for name, theirs in names.items():
                for key, x in ours[f"block{i + 1}/{name}"].items():
                    state[f"transformer.h.{i}.{theirs}.{key}"] = (
                        x.T if name.endswith(("qkv", "up")) and x.ndim == 2 else x
                    )
        self.model.load_state_dict({key: put(np.ascontiguousarray(x)) for key, x in state.items()})

    def begin(self, count: int) -> None:
        """Read the prompts of new answers."""
        self.past: Any = self.cache(config=self.model.config)
        self.tokens = self.torch.tensor([prompt(i) for i in range(count)])
        self.step()

    def step(self) -> None:
        """Compute the next token of each answer."""
        with self.torch.inference_mode():
            output = self.model(self.tokens, past_key_values=self.past, use_cache=True)
            self.tokens = output.logits[:, -1:].argmax(-1)


def engines(comm: Communicator) -> tuple[Engine, Engine]:
    """Return an engine on all ranks, and one on each rank alone."""
    single = comm.split(comm.rank)
    assert single is not None
    alike = [meshes.mesh(group, meshes.Sizes(tp=group.size)) for group in (comm, single)]
    both, alone = (
        Engine(random_gpt.restored(mesh, SHAPE), slots=SLOTS, cache_tokens=SLOTS * SHAPE.context)
        for mesh in alike
    )
    return both, alone


def nothing() -> None:
    """Do nothing, on a rank where a side does not run."""


def steps(comm: Communicator, rounds: int, compared: bool) -> None:
    """Print the time of a token for one request and for 16."""
    both, alone = engines(comm)
    rival = Transformers() if compared and comm.rank == 0 else None
    read = np.ones(1 << 25, np.float32)
    for count in (1, SLOTS):
        for engine in (both, alone):
            for i in range(count):
                engine.submit(i, GenerationRequest(prompt(i), SHAPE.context - PROMPT))
            while len(engine.step()) < count:
                pass
        if rival:
            rival.begin(count)
        sides: dict[str, Callable[[], Any]] = {
            "hpcai, 2 ranks": both.step,
            "hpcai, 1 rank": nothing if comm.rank else alone.step,
            # how much slower each core is while the others work too
            "hpcai, 1 rank on each core": alone.step,
            "memory": nothing if comm.rank else lambda: np.dot(read, read),
        }
        if compared:
            sides["transformers"] = rival.step if rival else nothing
        times = interleaved(comm, sides, rounds, 5)
        for engine in (both, alone):
            for i in range(count):
                engine.cancel(i)
        if comm.rank == 0:
            _print_steps(count, times, read.nbytes)


def _print_steps(count: int, times: dict[str, list[float]], read_bytes: int) -> None:
    weights = 4 * 12 * SHAPE.layers * SHAPE.width**2 + 4 * SHAPE.tokens * SHAPE.width
    speed = [read_bytes / seconds for seconds in times.pop("memory")]
    print(
        "\n"
        f"{count} at once; memory is read at {statistics.median(speed) / 1e9:.1f} GB/s by one "
        "core\n"
    )
    print_header(
        "", "ms a step", "tokens/s", "of 1 rank's time", "weights read at, of the memory's speed"
    )
    for name, values in times.items():
        ratio = median_ratio(values, times["hpcai, 1 rank"])
        share = statistics.median(
            weights / seconds / other for seconds, other in zip(values, speed, strict=True)
        )
        middle = statistics.median(values)
        print_row(
            name, f"{1e3 * middle:.2f}", f"{count / middle:,.0f}", f"{ratio:.2f}", f"{share:.0%}"
        )


def lengths(comm: Communicator, rounds: int, compared: bool) -> None:
    """Print tokens a second for exponential answer lengths, in continuous and static batches.

    A static batch ends when its longest answer does. Elsewhere, as in transformers, rows of answers
    that have ended are computed until then; hpcai can also leave them out.
    """
    both, _ = engines(comm)
    rival = Transformers() if compared and comm.rank == 0 else None
    counts = (
        np.random.default_rng(0)
        .exponential(MEAN_ANSWER, 3 * SLOTS)
        .clip(1, SHAPE.context - PROMPT)
        .astype(int)
        .tolist()
    )

    def serve(at_once: int, padded: bool = False) -> None:
        for start in range(0, len(counts), at_once):
            batch = counts[start : start + at_once]
            for i, max_tokens in enumerate(batch, start):
                both.submit(i, GenerationRequest(prompt(i), max(batch) if padded else max_tokens))
            while both.busy:
                both.step()

    def theirs() -> None:
        assert rival is not None
        rival.begin(SLOTS)
        for _ in range(max(counts[:SLOTS]) - 1):
            rival.step()

    sides: dict[str, tuple[Callable[[], Any], int]] = {
        "hpcai, continuous": (lambda: serve(len(counts)), sum(counts)),
        "hpcai, static": (lambda: serve(SLOTS, padded=True), sum(counts)),
        "hpcai, static without rows that have ended": (lambda: serve(SLOTS), sum(counts)),
    }
    if compared:
        sides["transformers, static"] = (theirs if rival else nothing, sum(counts[:SLOTS]))
    times = interleaved(
        comm, {name: call for name, (call, _) in sides.items()}, rounds, 1, uncounted=0
    )
    if comm.rank == 0:
        print()
        print_header("", "tokens/s", "continuous is faster by")
        speeds = {
            name: [sides[name][1] / seconds for seconds in values] for name, values in times.items()
        }
        for name, values in speeds.items():
            ratio = median_ratio(speeds["hpcai, continuous"], values)
            print_row(name, f"{statistics.median(values):,.0f}", f"{ratio:.2f}")


def arrivals(comm: Communicator, rounds: int, compared: bool) -> None:
    """Print latencies at several arrival rates, for some seconds each.

    transformers' static batches sustain none of them.
    """
    both, _ = engines(comm)
    if comm.rank == 0:
        print()
        print_header(
            "requests/s",
            "first token, ms: p50",
            "p99",
            "between tokens, ms: p50",
            "p99",
            "tokens/s",
        )
    for rate in (3, 8, 13):
        rng = np.random.default_rng(rate)
        due = np.cumsum(rng.exponential(1 / rate, rate * rounds))
        counts = (
            rng.exponential(MEAN_ANSWER, len(due))
            .clip(1, SHAPE.context - PROMPT)
            .astype(int)
            .tolist()
        )
        last = due.copy()
        first = list[float]()
        between = list[float]()
        begin = perf_counter()
        sent = 0
        seen = set[int]()
        while sent < len(due) or both.busy:
            upto = int(comm.broadcast(np.array([np.searchsorted(due, perf_counter() - begin)]))[0])
            for i in range(sent, upto):
                both.submit(i, GenerationRequest(prompt(i), counts[i]))
            sent = upto
            for output in both.step():
                now = perf_counter() - begin
                (between if output.id in seen else first).append(now - last[output.id])
                last[output.id] = now
                seen.add(output.id)
        if comm.rank == 0:
            cells = [
                f"{1e3 * np.percentile(latencies, p):.1f}"
                for latencies in (first, between)
                for p in (50, 99)
            ]
            print_row(rate, *cells, f"{sum(counts) / (perf_counter() - begin):,.0f}")


PARTS = {"steps": (steps, 15), "lengths": (lengths, 3), "arrivals": (arrivals, 12)}


def main() -> None:
    parser = new_parser("serving", __doc__)
    parser.add_argument("--part", choices=PARTS, help="only this one")
    parser.add_argument("--rounds", type=int, help="rounds, or seconds of arrivals")
    parser.add_argument("--no-transformers", action="store_true", help="measure hpcai alone")
    arguments = parser.parse_args()
    comm = hpcai.init()
    blas.limit_threads(1)
    for name, (part, rounds) in PARTS.items():
        if arguments.part in (None, name):
            part(comm, arguments.rounds or rounds, not arguments.no_transformers)
    print_on_root(comm, f"\n{machine(comm)}")


if __name__ == "__main__":
    main()
