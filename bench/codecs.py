"""Codecs on one core: each operation's memory bandwidth, relative to that of a plain copy.

    python -m bench.codecs            # 64 MiB of f32

Arrays are cut as reducers cut them: 1 MiB at a time, or not at all for codecs that select from the
entire array. Copy and operation take turns; a share is the median over the turns.

ratio: bytes of the array over bytes of the payload.
error: root mean square of (decoded - x) over that of x, for normally distributed x.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

from bench.harness import size_of
from bench.harness.cli import new_parser
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.timing import seconds_per_call
from hpcai.compress import cast, quantize, random_k, sign, top_k
from hpcai.compress.codec import Codec, add_decoded, encode_with_feedback, payload_bytes
from hpcai.reduce.reducers import combine

CODECS = {
    "bf16": cast.bf16(),
    "fp16": cast.fp16(),
    "fp8": quantize.fp8(),
    "int8": quantize.int8(),
    "int8, stochastic": quantize.int8(stochastic=True),
    "int4": quantize.int4(),
    "sign": sign.sign(),
    "top-k 1 %": top_k.top_k(0.01),
    "random-k 1 %": random_k.random_k(0.01),
}


def main() -> None:
    parser = new_parser("codecs", __doc__)
    parser.add_argument(
        "--bytes", type=size_of, default=size_of("64M"), help="size of the array (K, M, G)"
    )
    parser.add_argument("--rounds", type=int, default=15)
    arguments = parser.parse_args()
    x = np.random.default_rng(0).normal(size=arguments.bytes // 4).astype(np.float32)
    print(f"{arguments.bytes} bytes of f32, one core. {processor()}\n")
    print_header("codec", "ratio", "error", "encode", "encode with memory", "decode and add")
    for name, codec in CODECS.items():
        print_row(name, *row(codec, x, arguments.rounds))
    print(
        "\n"
        f"top-k 1 % against numpy's argpartition of the magnitudes: {against_argpartition(x):.1f}x"
    )


def row(codec: Codec, x: Any, rounds: int) -> list[str]:
    """Return a row's cells: ratio, error, and each operation's bandwidth share and time."""
    residual = np.zeros_like(x)
    acc = np.zeros_like(x)
    cuts = combine.gather_parts(x.size, codec.cut)
    payloads = [codec.encode(x[cut], codec.init(x))[0] for cut in cuts]
    decoded = np.concatenate(
        [
            codec.decode(payload, cut.stop - cut.start)
            for payload, cut in zip(payloads, cuts, strict=True)
        ]
    )
    error = np.sqrt(
        np.mean(np.square(decoded - x, dtype=np.float64)) / np.mean(np.square(x, dtype=np.float64))
    )
    sent = sum(map(payload_bytes, payloads))

    def encode() -> None:
        for cut in cuts:
            codec.encode(x[cut], codec.init(x))

    def keep() -> None:
        for cut in cuts:
            encode_with_feedback(codec, x[cut], residual[cut], codec.init(x))

    def add() -> None:
        for payload, cut in zip(payloads, cuts, strict=True):
            add_decoded(codec, acc[cut], payload, 0.5)

    operations = {
        "encode": (encode, x.nbytes + sent),
        "encode with memory": (keep, 3 * x.nbytes + sent),
        "decode and add": (add, 2 * x.nbytes + sent),
    }
    cells = [f"{x.nbytes / sent:.1f}", f"{error:.4f}"]
    for call, nbytes in operations.values():
        share, seconds = beside_copy(x, call, nbytes, rounds)
        cells.append(f"{share:.0%}, {1e3 * seconds:.1f} ms")
    return cells


def beside_copy(x: Any, call: Callable[[], Any], nbytes: int, rounds: int) -> tuple[float, float]:
    """Return the medians of `call`'s bandwidth relative to a copy of x, and of its seconds."""
    y = np.empty_like(x)
    shares = []
    times = []
    for turn in range(rounds + 2):
        copy_s = seconds_per_call(lambda: np.copyto(y, x))
        call_s = seconds_per_call(call)
        if turn >= 2:
            shares.append(nbytes / call_s / (2 * x.nbytes / copy_s))
            times.append(call_s)
    return statistics.median(shares), statistics.median(times)


def against_argpartition(x: Any) -> float:
    """Return the median ratio of argpartition's time to top-k's."""
    k = x.size // 100
    turns = [
        seconds_per_call(lambda: np.argpartition(np.abs(x), x.size - k))
        / seconds_per_call(lambda: top_k.largest(x, k))
        for _ in range(5)
    ]
    return statistics.median(turns)


if __name__ == "__main__":
    main()
