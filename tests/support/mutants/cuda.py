"""`python -m tests.support.mutants.cuda`: plants faults in the CUDA kernels, and looks whether tests on the
emulator notice.

Each barrier is left out once, which is a race, and each mask of a warp loses half of its lanes
once. Kernels whose threads share nothing have a race where two threads work on the same elements,
and a wrong mask where one works behind an array's end; these, and a few more, are planted by hand.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import re
import resource
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.cuda.emulator import ROOT
from tests.support.mutants.kernels import Fault
from tests.support.mutants.trial import copied

PIECES = "cuda/pieces.hpp"
WARP = "cuda/warp.hpp"
ROWS = "cuda/rows.hpp"
FOLD = "cuda/fold.cu"
INTEGERS = "cuda/integers.cu"
OF_ROWS = "cuda/rows.cu"
OPTIMIZERS = "cuda/optimizers.cu"
SEQUENCE = "cuda/sequence.cu"
SELECT = "cuda/select.cu"
ATTENTION = "cuda/attention.cu"
ORTHONORMAL = "cuda/orthonormal.cu"
LLAMA = "cuda/llama.cu"
IMAGES = "cuda/images.cu"
GROUPS = "cuda/groups.cu"
RAILS = "cuda/rails.cu"
SCAN = "cuda/scan.hpp"
LOW_RANK = "cuda/low_rank.cu"

TABLE = "../doctor/test_selfcheck.py::test_no_kernel_reads_beside_its_arrays"
TESTS = {
    PIECES: ["test_fold.py"],
    FOLD: ["test_fold.py"],
    WARP: ["test_warp.py"],
    INTEGERS: ["test_integers.py"],
    ROWS: ["test_layers.py", TABLE, "-k", "squares or beside"],
    OF_ROWS: ["test_layers.py", TABLE, "-k", "cross or beside"],
    OPTIMIZERS: ["test_layers.py", "-k", "squares"],
    SEQUENCE: ["test_layers.py", "-k", "embeddings"],
    SELECT: ["test_select.py"],
    SCAN: ["test_select.py"],
    GROUPS: ["test_payloads.py", "-k", "groups"],
    RAILS: ["test_payloads.py", "-k", "outside"],
    LOW_RANK: ["../reduce/test_gpu.py", "-k", "power_sgd"],
    ATTENTION: ["test_language.py", "-k", "attention"],
    LLAMA: ["test_language.py", TABLE, "-k", "not attention"],
    ORTHONORMAL: ["test_orthonormal.py"],
    IMAGES: ["test_images.py"],
}
"""The tests of each file, with pytest's options."""

BY_HAND = (
    Fault(ATTENTION, "query - window + 1", "query - window", "a window is one key too long"),
    Fault(ATTENTION, "shape.stop_seeing(at.begin, at.end - 1)", "shape.stop_seeing(at.begin, at.first)", "skips tiles that see a key"),
    Fault(ATTENTION, "slope *= 1.0f - tanh * tanh;", "", "the gradient passes a cap unchanged"),
    Fault(LLAMA, "? place - start : 0", "? place : 0", "positions go on in the next sequence"),
    Fault(LLAMA, "at >= 0 && start == 0", "at >= 0", "a sequence starts after the window's first end"),
    Fault(PIECES, "const long step = long(gridDim.x) * blockDim.x * V;", "const long step = long(gridDim.x) * blockDim.x;",
          "several threads take the same elements"),
    Fault(PIECES, "if (in_range(at + j, n)) x[at + j] = local[j];", "if (at + j >= 0) x[at + j] = local[j];", "writes behind the end"),
    Fault(FOLD, "aligned = aligned && phase<V>(xs[r] + from) == first;", "aligned = aligned && phase<V>(xs[0] + from) == first;",
          "one rank's array is not aligned"),
    Fault(WARP, "int distance = 16;", "int distance = 8;", "the maximum of half a warp before sm_80"),
    Fault(INTEGERS, "store_tile(memory, error_term, tile, n);\n        if", "store_tile(memory, error_term, tile / 512 * 512, n);\n        if",
          "two warps write the memory of one tile"),
    Fault(INTEGERS, "if (Warp::lane() == 0) absmaxes", "if (Warp::lane() == 0 && count == 256) absmaxes", "the last tile has no largest magnitude"),
    Fault(OPTIMIZERS, "at < n && at < (part + 1) * kPartSize", "at < n", "parts of squares overlap"),
    Fault(OPTIMIZERS, "if (threadIdx.x == 0) parts[part] = sum;", "if (part == 0) parts[part] = sum;", "only the first part is written"),
    Fault(SEQUENCE, "if (known) from.get", "from.get", "a token that is not in the table"),
    Fault(SEQUENCE, "const long end = begin[entry + 1];", "const long end = begin[entry + 1] + 1;", "two entries take the same row"),
    Fault(GROUPS, "earlier < bits_for_ties", "earlier <= bits_for_ties", "equal gains get more bits than there are"),
    Fault(RAILS, " || in_range(at + j - begin, end - begin)", "", "a residual moves from the edge of its chunk"),
    Fault(LOW_RANK, "if (!Warp::max(is_used)) return;", "", "a column of zeros stays zero"),
    Fault(SELECT, "key > threshold || equal < need", "key > threshold || equal <= need", "one equal element too many"),
    Fault(IMAGES, "if (carry) index[dim] -= sizes[dim];", "if (carry) index[dim] = 0;", "a thread loses its place at a carry"),
    Fault(IMAGES, "if (in_range(i, h) && in_range(j, w))", "if (in_range(i, h) && j < w)", "the left padding is the last row's end"),
    Fault(IMAGES, "ceil_div(lowest, stride)", "lowest / stride", "a pixel gathers from a field that does not hold it"),
    Fault(IMAGES, "value[k] > largest[k] ||", "value[k] >= largest[k] ||", "the last of equal values wins"),
    Fault(IMAGES, " || value[k] != value[k])", ")", "pooling loses a NaN"),
    Fault(IMAGES, "smaller(part_size, pixels - part * part_size)", "part_size", "the last part of an image counts as a whole one"),
)  # fmt: skip

BROKEN = "does not compile"
LIMIT_S = 120
"""Seconds of a processor for the tests of one fault."""

BARRIER = re.compile(r"__sync(threads|warp)\(\);")
UNSEEN = (
    # for other blocks: the emulator runs one block after the other
    "if (threadIdx.x == 0) last = atomicAdd(ended",
    "if (threadIdx.x == 0) {\n        is_last = atomicAdd(ended",
    # without it a number of 1e-12 changes by its 1e-12th
    "if (lane < R) gram.of[lane][lane] += ridge;",
    "for (int half = 8; half; half /= 2) part += __shfl_xor_sync(",  # which waits for all lanes
)
"""The code that follows barriers whose absence no test can detect."""
MASK = re.compile(r"(?<=_sync\()(0xffffffffu|kFullMask)(?=,)")


class Planted(NamedTuple):
    """A fault: the text of its file with it, and what it is."""

    file: str
    text: str
    description: str


def planted(file: str) -> list[Planted]:
    """Yield all faults of a file below kernels/: a barrier, a mask, one by hand, and so on."""
    text = (ROOT / "kernels" / file).read_text()

    def without(pattern: re.Pattern[str], new: str, description: str) -> Iterator[Planted]:
        for match in pattern.finditer(text):
            if text[match.end() :].lstrip().startswith(UNSEEN):
                continue
            line = text.count("\n", 0, match.start()) + 1
            yield Planted(
                file,
                text[: match.start()] + new + text[match.end() :],
                f"line {line}: {description} {match[0]}",
            )

    def by_hand() -> Iterator[Planted]:
        for fault in BY_HAND:
            if fault.file == file:
                assert text.count(fault.old) == 1, (
                    f"{file} has {text.count(fault.old)} of {fault.old!r}; expected 1"
                )
                yield Planted(file, text.replace(fault.old, fault.new), fault.description)

    return _in_turn(
        without(BARRIER, "", "no"), without(MASK, "0xffffu", "half a warp for"), by_hand()
    )


def _in_turn(*several: Iterable[Planted]) -> list[Planted]:
    return [fault for turn in itertools.zip_longest(*several) for fault in turn if fault]


def main() -> int:
    """Plant each; 0 if all were caught."""
    parser = argparse.ArgumentParser("python -m tests.support.mutants.cuda", description=__doc__)
    parser.add_argument("--only", default="", help="faults of files whose names contain this")
    parser.add_argument("--what", default="", help="faults whose words contain this")
    parser.add_argument("--first", type=int, default=1, help="number of the fault to begin with")
    parser.add_argument(
        "--sure", action="store_true", help="do not try first whether tests pass without a fault"
    )
    options = parser.parse_args()
    of_files = [
        [fault for fault in planted(file) if options.what in fault.description]
        for file in TESTS
        if options.only in file
    ]
    chosen = _in_turn(*of_files)[options.first - 1 :]
    folder = Path(tempfile.mkdtemp(prefix="hpcai-cuda-"))
    missed = 0
    tried = set[str]()
    try:
        copy = copied(folder / "tree")
        for i, fault in enumerate(chosen, options.first):
            if not options.sure and fault.file not in tried:
                failure = _failed(copy, fault.file)
                assert not failure, f"without any fault there is {failure}"
                tried.add(fault.file)
            path = copy / "kernels" / fault.file
            before = path.read_text()
            path.write_text(fault.text)
            failure = _failed(copy, fault.file)
            path.write_text(before)
            missed += not failure or failure == BROKEN
            word = (
                failure
                if failure == BROKEN
                else f"caught by {failure}"
                if failure
                else "NOT CAUGHT"
            )
            print(
                f"[{i}/{options.first + len(chosen) - 1}] {fault.file}: {fault.description}: "
                f"{word}",
                flush=True,
            )
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    print(f"{len(chosen) - missed} of {len(chosen)} faults in CUDA kernels caught")
    return 1 if missed else 0


def _failed(copy: Path, file: str) -> str:
    """Return the test that notices the fault in this file, with its message; "" if no test does."""
    log = copy / "said"
    worker = multiprocessing.get_context("fork").Process(target=_try, args=(copy, TESTS[file], log))
    worker.start()
    worker.join()
    if worker.exitcode == 0:
        return ""
    text = log.read_text(errors="replace")
    if "CalledProcessError" in text or "compiler refuses" in text:
        return BROKEN
    match = re.search(r"^(?:FAILED|ERROR) (.*)", text, re.M)
    return match[1][:160] if match else f"exit code {worker.exitcode}"


def _try(copy: Path, tests: Sequence[str], log: Path) -> None:
    """Run tests of the copy in a fork of this process, which has loaded what takes long and nothing
    that they change.
    """
    resource.setrlimit(resource.RLIMIT_CPU, (LIMIT_S, LIMIT_S))
    os.chdir(copy / "tests/cuda")
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    for name in [name for name in sys.modules if name.split(".")[0] in ("tests", "hpcai")]:
        del sys.modules[name]
    sys.dont_write_bytecode = True
    sys.path.insert(0, str(copy))
    os.environ.update(PYTHONPATH=str(copy), COLUMNS="300", HPCAI_CUPY="required")
    import pytest

    code = pytest.main(
        ["-xq", "-m", "", "-p", "no:cacheprovider", "--timeout", "0", "--tb", "line", *tests]
    )
    sys.stdout.flush()
    os._exit(code)


if __name__ == "__main__":
    import numba  # noqa: F401  for the forks
    import numpy  # noqa: F401
    import pytest  # noqa: F401

    sys.exit(main())
