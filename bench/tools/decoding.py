"""Decoding in f32, bf16, int8 and int4, against other engines and the memory bandwidth.

The rivals are llama.cpp, CTranslate2 and transformers, on a public model.

    python -m bench.tools.decoding_rivals convert MODEL FOLDER
    mpirun -n 2 -bind-to core python -m bench.tools.decoding --folder FOLDER \\
        --llama-cpp llama-batched-bench [--part speed|perplexity]

Without --folder only hpcai runs. Rivals have a thread on each core; hpcai has a rank on each. Sides
take turns. Prompts have 64 random tokens, and 32 greedy steps follow. llama.cpp's times include no
sampling.
Build llama.cpp for your processor: packaged builds may lack AVX.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shlex
import subprocess
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from time import perf_counter, sleep
from typing import Any

import numpy as np

import hpcai
from bench.harness.cli import new_parser, some_of
from bench.harness.machine import machine
from bench.harness.output import print_on_root, print_row
from hpcai.comm.communicator import Communicator
from hpcai.data.language.stored_tokenizer import load_tokenizer
from hpcai.ops import blas
from hpcai.ops.packed import PAGE
from hpcai.parallel import mesh as meshes
from hpcai.tools.inference.decoder import ModelRunner, TokenBatch
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore

FORMATS = ("f32", "bf16", "int8", "int4")
PROMPT = 64
STEPS = 32
SLOTS = 16
WINDOW = 512
TEXT = "/usr/share/common-licenses/GPL-3"
Side = Callable[[list[list[int]]], Any]


def _start(command: list[str]) -> subprocess.Popen[str]:
    """Start a rival on all cores, without this rank's limit of threads."""
    environment = {
        name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")
    }
    cores = ["taskset", "-c", f"0-{(os.cpu_count() or 1) - 1}"]
    pipes: dict[str, Any] = {
        "stdin": subprocess.PIPE,
        "stdout": subprocess.PIPE,
        "stderr": subprocess.DEVNULL,
    }
    return subprocess.Popen([*cores, *command], env=environment, text=True, **pipes)


_worker = cache(lambda *command: _start(list(command)))


def ask(options: argparse.Namespace, rival: str, *request: Any) -> Any:
    """Return a rival's answer; see decoding_rivals.py."""
    worker = _worker(
        options.python, "-m", "bench.tools.decoding_rivals", rival, options.model, options.folder
    )
    assert worker.stdout is not None
    print(json.dumps(request), file=worker.stdin, flush=True)
    return json.loads(worker.stdout.readline())


def llama_cpp(
    options: argparse.Namespace, form: str, prompts: list[list[int]]
) -> tuple[float, float]:
    """Return llama.cpp's best seconds. With many requests flash attention is faster."""
    flash_settings = ["on", "off"] if len(prompts) == 1 else ["on"]
    times = [_llama_cpp(options, form, flash, prompts) for flash in flash_settings]
    return min(times, key=lambda pair: pair[1])


def _llama_cpp(
    options: argparse.Namespace, form: str, flash: str, prompts: list[list[int]]
) -> tuple[float, float]:
    command = (
        f"{options.llama_cpp} -m {options.folder}/{form}.gguf "
        f"-c {SLOTS * 256} -npp {PROMPT} -ntg {STEPS} -npl {len(prompts)} "
        f"-t {os.cpu_count()} -fa {flash} --no-mmap --output-format jsonl"
    )
    lines = _start(shlex.split(command)).communicate()[0].splitlines()
    result = json.loads(next(line for line in lines if line.startswith("{")))
    return result["t_pp"], result["t_tg"] / STEPS


def generate(engine: Engine, prompts: list[list[int]]) -> tuple[float, float]:
    """Return the seconds until all requests have a token, and of a later step."""
    begin = perf_counter()
    for i, prompt in enumerate(prompts):
        engine.submit(i, GenerationRequest(tuple(prompt), 2 * STEPS, ignore_eos=True))
    while len(engine.step()) < len(prompts):
        pass
    middle = perf_counter()
    for _ in range(STEPS):
        engine.step()
    end = perf_counter()
    for i in range(len(prompts)):
        engine.cancel(i)
    return middle - begin, (end - middle) / STEPS


def read_memory(comm: Communicator, array: np.ndarray, prompts: Any) -> tuple[float, float]:
    """Return the seconds in which all ranks read an array each, as both times of a side."""
    begin = perf_counter()
    for _ in range(3):
        np.dot(array, array)
    comm.barrier()
    seconds = (perf_counter() - begin) / 3
    return seconds, seconds


def rivals(options: argparse.Namespace, form: str) -> dict[str, Side]:
    sides: dict[str, Side] = {}
    if options.folder and options.llama_cpp and form != "f32":
        sides["llama.cpp"] = partial(llama_cpp, options, form)
    if options.folder and form in ("f32", "int8"):
        sides["CTranslate2"] = lambda prompts: ask(options, "ctranslate2", form, prompts, STEPS)
    if options.folder and form in ("f32", "bf16"):
        sides["transformers"] = lambda prompts: ask(
            options, "transformers", form, prompts, STEPS // 4
        )
    return sides


def speed(comm: Communicator, options: argparse.Namespace) -> None:
    """Print the medians of tokens a second."""
    single = comm.split(comm.rank)
    array = np.ones(1 << 26, np.float32)
    assert single is not None
    shared = restore(options.model, meshes.mesh(comm, meshes.Sizes(tp=comm.size)))
    unsharded = (
        restore(options.model, meshes.mesh(single, meshes.Sizes())) if comm.rank == 0 else None
    )
    prompts = np.random.default_rng(0).integers(100, 10_000, (SLOTS, PROMPT)).tolist()
    for form in options.formats.split(","):
        build = partial(
            Engine, slots=SLOTS, cache_tokens=SLOTS * 256, quantize="" if form == "f32" else form
        )
        engine = build(shared)
        alone: Any = build(unsharded) if unsharded else None
        together = {
            f"hpcai, {comm.size} ranks": partial(generate, engine),
            "memory": partial(read_memory, comm, array),
        }
        sides = together | {"hpcai, 1 rank": partial(generate, alone)} | rivals(options, form)
        sides["memory, 1 core"] = partial(read_memory, single, array)
        turns = [(name, count) for name in sides for count in (1, SLOTS)]
        times: dict[tuple[str, int], list[Any]] = {turn: [] for turn in turns}
        for seed in range(options.rounds):
            for name, count in random.Random(seed).sample(turns, len(turns)):
                sleep(0.02)
                comm.barrier()
                if name in together or comm.rank == 0:
                    times[name, count].append(sides[name](prompts[:count]))
                comm.barrier()
        weights = comm.allreduce(engine.weight_bytes)
        if comm.rank == 0:
            print_speeds(form, times, weights, comm.size, array.nbytes)


def print_speeds(
    form: str,
    times: dict[tuple[str, int], list[Any]],
    weight_bytes: int,
    ranks: int,
    read_bytes: int,
) -> None:
    """Print the memory bandwidth, and each side's tokens per second.

    `times` has the seconds of the prompts and of a decoding step, by side and number of requests.
    """
    median = {turn: np.median(values, 0) for turn, values in times.items()}
    prefill_s = {turn: pair[0] for turn, pair in median.items()}
    step_s = {turn: pair[1] for turn, pair in median.items()}
    bandwidth = ranks * read_bytes / np.median(times["memory", 1] + times["memory", SLOTS])
    one_core = read_bytes / np.median(times["memory, 1 core", 1] + times["memory, 1 core", SLOTS])
    share = weight_bytes / step_s[f"hpcai, {ranks} ranks", 1] / bandwidth
    print(
        f"{form}: {weight_bytes / 1e6:.0f} MB at {share:.0%} of {bandwidth / 1e9:.1f} GB/s; "
        f"1 core: {one_core / 1e9:.1f} GB/s"
    )
    for name in dict.fromkeys(name for name, _ in times):
        if name.startswith("memory"):
            continue
        rates = (
            1 / step_s[name, 1],
            SLOTS / step_s[name, SLOTS],
            SLOTS * PROMPT / prefill_s[name, SLOTS],
        )
        print_row(form, name, *(f"{rate:,.0f}" for rate in rates))


def _loss(runner: ModelRunner, window: list[int]) -> float:
    positions = np.arange(len(window) - 1)
    rows = TokenBatch(
        np.array(window[:-1]),
        0 * positions,
        positions,
        positions,
        np.arange(WINDOW // PAGE, dtype=np.int32)[None],
    )
    logits = runner.compute_logits(runner.run(runner.embed(rows), rows), rows)
    logits = logits - logits.max(1, keepdims=True)
    return float((np.log(np.exp(logits).sum(1)) - logits[positions, window[1:]]).mean())


def perplexity(comm: Communicator, options: argparse.Namespace) -> None:
    """Print the perplexity of a text in windows of 512 tokens.

    llama.cpp's weights are computed in f32, by transformers.
    """
    restored = restore(options.model, meshes.mesh(comm, meshes.Sizes(tp=comm.size)))
    tokens = load_tokenizer(restored.path, restored.encoding["classes"]).prompt(
        Path(options.text).read_text()
    )
    starts = range(0, len(tokens) - WINDOW + 1, WINDOW)[: options.windows]
    windows = [list(tokens[start : start + WINDOW]) for start in starts]
    for form in options.formats.split(","):
        runner = ModelRunner(restored, WINDOW // PAGE, "" if form == "f32" else form)
        losses = {"hpcai": np.mean([_loss(runner, window) for window in windows])}
        if comm.rank == 0:
            if options.folder and form == "int8":
                losses["CTranslate2"] = ask(options, "ctranslate2", form, windows)
            if options.folder and form in ("int8", "int4"):
                losses["llama.cpp's weights"] = ask(options, "transformers", form, windows)
            print(
                form,
                ", ".join(f"{name} {np.exp(loss):.3f}" for name, loss in losses.items()),
                flush=True,
            )
        comm.barrier()


def main() -> None:
    parser = new_parser("tools.decoding", __doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--part", choices=["speed", "perplexity"], default="speed")
    parser.add_argument("--formats", type=some_of(*FORMATS), default=",".join(FORMATS))
    parser.add_argument("--folder", default="", help="the rivals' files")
    parser.add_argument("--python", default=sys.executable, help="the Python that has the rivals")
    parser.add_argument("--llama-cpp", default="", help="the command of llama-batched-bench")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--text", default=TEXT, help="for the perplexity")
    parser.add_argument("--windows", type=int, default=8, help="of the text")
    options = parser.parse_args()
    comm = hpcai.init()
    blas.limit_threads(1)
    print_on_root(comm, machine(comm))
    {"speed": speed, "perplexity": perplexity}[options.part](comm, options)


if __name__ == "__main__":
    main()
