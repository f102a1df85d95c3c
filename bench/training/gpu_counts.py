"""What a training step asks of a GPU: kernels, products, copies, waits and allocations.

    python -m bench.training.gpu_counts

The real cupy runs on the simulated GPU of tests/standin, which counts its calls and runs no kernel.
`make cupy-wheel` installs cupy.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from bench.harness.output import print_header, print_row, silenced
from hpcai.comm import threads
from hpcai.common import strict_json
from hpcai.train import loop, start
from hpcai.train.options import parser

WARM_STEPS = 4

TEXT = "--data text:text.txt"
DEEP_LLAMA = f"{TEXT} --model llama --layers 12 --context 1024 --batch 2"
RUNS = {
    "mlp": "--model mlp",
    "cnn": "--model cnn",
    "resnet, 3 stages of 3 blocks": "--model resnet --channels 16,32,64 --blocks 3",
    "gpt": f"{TEXT} --model gpt",
    "gpt, bf16": f"{TEXT} --model gpt --dtype bf16",
    "llama": f"{TEXT} --model llama",
    "llama, bf16": f"{TEXT} --model llama --dtype bf16",
    "llama on packed conversations": "--data chat:chat.jsonl --model llama",
    "llama of 12 layers, context 1,024": DEEP_LLAMA,
    "the same with a window of 512": f'{DEEP_LLAMA} --architecture {{"window":512}}',
}


class Counted(Exception):
    """Ends a run whose step has been counted."""


def main() -> None:
    os.environ["STANDIN_DRY"] = "1"
    print_header(
        "model",
        "kernels",
        "cuBLAS calls",
        "copies and fills on the GPU",
        "bytes to the host",
        "waits",
        "allocations",
    )
    for name, flags in RUNS.items():
        calls = calls_of_a_step(flags)
        kinds = Counter(call.kind for call in calls)
        to_host = sum(call.nbytes for call in calls if call.kind == "to host")
        on_device = kinds["on device"] + kinds["memset"]
        waits = kinds["wait"]
        cells = name, kinds["kernel"], kinds["gemm"], on_device, to_host, waits, kinds["allocation"]
        print_row(*cells)


def calls_of_a_step(
    flags: str,
    write: Callable[[], None] | None = None,
    watching: Callable[[], Any] = contextlib.nullcontext,
) -> list[Any]:
    """Return the calls of a step on one rank, after some others.

    Args:
        write: writes the data, in place of `write_data`.
        watching: returns a context for that step.
    """
    from tests.support import device

    device.library("cupy")
    calls: list[Any] = []

    def train(run: Any) -> None:
        with start.stepping(run):
            for _ in range(WARM_STEPS):
                loop._step(run)
            with device.calls() as recorded, watching():
                loop._step(run)
        calls.extend(recorded)
        raise Counted

    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
        mock.patch.object(loop, "train", train),
    ):
        (write or write_data)()
        options = parser.parse([*flags.split(), "--device", "cuda", "--run-dir", "run"])
        with (
            silenced(),
            contextlib.suppress(Counted),
        ):
            threads.run(1, lambda comm: loop.fit(options, comm))
    return calls


def write_data() -> None:
    Path("text.txt").write_text("to be or not to be " * 20_000)
    pairs = ({"prompt": "a" * (1 + i % 30), "completion": "b" * (1 + i % 7)} for i in range(10_000))
    Path("chat.jsonl").write_text("".join(strict_json.dumps(pair) + "\n" for pair in pairs))


if __name__ == "__main__":
    main()
