"""How fast ranks check the bytes of a registry's version, against one core's SHA-256.

    mpirun -n 2 python -m bench.tools.verifying      # 64 MiB in the page cache

`hashlib` reads the same file in one go, as sha256sum does. Processor time is that of the slowest
rank; unlike the time on the clock it says little of what else the machine does.
"""

from __future__ import annotations

import hashlib
import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path
from time import process_time

import numpy as np

import hpcai
from bench.harness import size_of
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.timing import interleaved
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.tools.registry import pieces
from hpcai.tools.registry.pieces import PIECE_BYTES, CheckedFiles, Pieces

Measured = tuple[dict[str, list[float]], dict[str, float]]


def main() -> None:
    parser = new_parser("tools.verifying", __doc__)
    parser.add_argument("--bytes", type=size_of, default=1 << 26, help="the file's size")
    parser.add_argument("--rounds", type=int, default=40)
    arguments = parser.parse_args()
    comm = hpcai.init()
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=".") as temporary:
        folder = Path(comm.allgather_object(temporary)[0])
        checked = comm.on_root(lambda: write_file(folder, arguments.bytes))
        report(comm, arguments.bytes, measured(comm, folder, checked, arguments.rounds))
        comm.barrier()


def write_file(folder: Path, size: int) -> Pieces:
    """Write a file of random bytes, and return its pieces."""
    raw = np.random.default_rng(0).bytes(size)
    (folder / "model").mkdir()
    (folder / "model/shard").write_bytes(raw)
    digests = [pieces.digest(raw[at : at + PIECE_BYTES]) for at in range(0, size, PIECE_BYTES)]
    return Pieces(PIECE_BYTES, {"shard": (size, digests)})


def measured(comm: Communicator, folder: Path, listed: Pieces, rounds: int) -> Measured:
    """Return the seconds of each side, and its median processor time.

    The first two work on rank 0 alone.
    """

    def by_hashlib() -> None:
        with (folder / "model/shard").open("rb") as file:
            hashlib.file_digest(file, "sha256")

    def check(ranks: Communicator) -> None:
        pieces.check(CheckedFiles(LocalStore(folder), listed), "model", ranks)

    alone = threads.alone()
    sides = {"hashlib": by_hashlib, "one rank": lambda: check(alone)}
    first = {name: (call if comm.rank == 0 else lambda: None) for name, call in sides.items()}
    spent = {name: list[float]() for name in (*sides, "all ranks")}

    def counted(name: str, call: Callable[[], None]) -> Callable[[], None]:
        def timed() -> None:
            began = process_time()
            call()
            spent[name].append(process_time() - began)

        return timed

    calls = {
        name: counted(name, call)
        for name, call in (first | {"all ranks": lambda: check(comm)}).items()
    }
    times = interleaved(comm, calls, rounds, 1, 0)
    processor_s = {
        name: max(comm.allgather_object(statistics.median(spent[name]))) for name in spent
    }
    return times, processor_s


def report(comm: Communicator, size: int, measured: Measured) -> None:
    if comm.rank:
        return
    times, spent = measured
    print(f"{size >> 20} MiB, {comm.size} ranks; {machine(comm)}\n")
    print_header("", "median GB/s", "fastest GB/s", "processor time")
    for name, seconds in times.items():
        speeds = size / statistics.median(seconds) / 1e9, size / min(seconds) / 1e9
        print_row(name, f"{speeds[0]:.2f}", f"{speeds[1]:.2f}", f"{1e3 * spent[name]:.1f} ms")
    print(
        "\n"
        f"By processor time: one rank {spent['hashlib'] / spent['one rank']:.2f} of hashlib's "
        "speed, ",
        end="",
    )
    print(f"all ranks {spent['one rank'] / spent['all ranks']:.2f} times as fast as one.")


if __name__ == "__main__":
    main()
