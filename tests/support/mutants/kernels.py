"""`python -m tests.support.mutants.kernels`: plants faults by hand in the C++ kernels, builds each, and
looks whether tests notice.

Each is of a kind that people make: a tie rounded the wrong way, a tail that is forgotten, a NaN
that is lost, a bound that is one off. Where a kernel is written twice, for vectors and for older
machines, tests/ops/test_native.py runs its file for each.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from tests.support.mutants.trial import copied

WIRE = "include/hpcai/wire.hpp"
WIRE_LOOPS = "cpu/codecs/wire.cpp"
INTEGERS = "include/hpcai/integers.hpp"
FOLD = "include/hpcai/fold.hpp"
FOLD_RANKS = "include/hpcai/fold_ranks.hpp"
HALF = "include/hpcai/half.hpp"
SIMD = "cpu/fold/fold_simd.hpp"
COMPRESS = "cpu/codecs/compress.cpp"
ROWS = "cpu/layers/rows.hpp"
ATTENTION = "cpu/layers/attention.hpp"
PRODUCTS = "cpu/layers/products.hpp"
NODE = "cpu/node/node.cpp"
SIGNATURE = "cpu/python/signature.cpp"
WORK = "cpu/node/work.hpp"
BARRIER = "cpu/node/barrier.cpp"
ATTACH = "cpu/node/attach.cpp"
HEAP = "cpu/node/heap.cpp"
RING = "cpu/node/ring.cpp"
CHAIN = "cpu/node/chain.cpp"
FAST_PATH = "cpu/node/python.cpp"


class Fault(NamedTuple):
    """`new` in place of the only `old` in a file below kernels/."""

    file: str
    old: str
    new: str
    description: str


FAULTS = (
    Fault(WIRE, "scale < kSmallestScale ? 0.0f : scale", "scale", "scales below the smallest"),
    Fault(WIRE, "float_of(binade_of(x)) / 8", "float_of(binade_of(x)) / 16", "fp8's noise is half a step"),
    Fault(WIRE_LOOPS, "x[at + e] += weight * values[e]", "x[at + e] = weight * values[e]", "decoding does not add"),
    Fault(INTEGERS, "absmax_bits < kInfinity ? absmax_bits : 0x7fc00000u", "absmax_bits", "infinite top is not NaN"),
    Fault(INTEGERS, "y > -max_level ? (y < max_level ? y : max_level) : -max_level", "y < max_level ? y : max_level", "no lower limit of lanes"),
    Fault(INTEGERS, "memory[j] -= scale * level;", "memory[j] -= scale * y;", "what the limit cut off is forgotten"),
    Fault(INTEGERS, "std::int64_t(std::nearbyint(double(x[i]) * per_unit))", "std::int64_t(double(x[i]) * per_unit)", "cut, not rounded"),
    Fault(FOLD, "(a > b || a != a) ? a : b", "a > b ? a : b", "max loses a NaN"),
    Fault(FOLD, "x[i] = x[i] / divisor", "x[i] = T(x[i] * (1.0 / double(divisor)))", "mean by a reciprocal"),
    Fault(FOLD_RANKS, "n_outs == 2 ? outs[1] : outs[0]", "outs[0]", "the second result is not written"),
    Fault(FOLD_RANKS, "for (int r = 1; r < ranks; ++r) {", "for (int r = ranks - 1; r > 0; --r) {", "another order of ranks"),
    Fault(HALF, "(bits + 0x7fffu + ((bits >> 16) & 1u)) >> 16", "(bits + 0x8000u) >> 16", "bf16 ties upwards"),
    Fault(HALF, "magnitude < (113u << 23) ? subnormal", "magnitude < (112u << 23) ? subnormal", "fp16 subnormals begin too low"),
    Fault(HALF, "magnitude >= 0x47800000u ? special", "magnitude >= 0x47900000u ? special", "what is beyond fp16 is NaN"),
    Fault(SIMD, "broadcast(1)), broadcast(0x7fff))", "broadcast(1)), broadcast(0x8000))", "bf16 rounds too high in vectors"),
    Fault(SIMD, "inline I quiet_upper(V v) { return bit_or(bits_of(v), broadcast(0x400000)); }",
          "inline I quiet_upper(V v) { return bits_of(v); }", "a NaN becomes infinity in bf16"),
    Fault(SIMD, "shift_right(where_nan(v, quiet_upper(v), round_to_upper(v)))", "shift_right(round_to_upper(v))", "a NaN is rounded to infinity"),
    Fault(SIMD, "std::memcpy(outs[o] + at + i, copy, count * sizeof(T));", "std::memcpy(outs[o] + at + i, copy, sizeof copy);",
          "writes behind the array"),
    Fault(COMPRESS, "& 0x7fffffffu) >= threshold) {", "& 0x7fffffffu) > threshold) {", "selection's tail is strict"),
    Fault(COMPRESS, "for (std::size_t i = kept; i < found", "for (std::size_t i = 0; i < found", "places move twice"),
    Fault(ROWS, "sums[i] = sum;", "sums[i] = sum_of(total);", "exponentials of a row's tail"),
    Fault(ROWS, "- shift - normalized * projection) * inv_std", "- normalized * projection) * inv_std", "a norm's gradient without its mean"),
    Fault(ROWS, "put(dbias + j, get(dbias + j) + biases)", "put(dbias + j, biases)", "bias's gradient of the last rows alone"),
    Fault(ATTENTION, "select_through(int(i) - int(first), seen", "select_through(int(i) - int(first) - 1, seen", "a query does not see itself"),
    Fault("cpu/layers/tile.hpp", "load<R>(c + r * ldc + j * kRegister) + sum[r][j]", "sum[r][j]", "a product's last slice alone"),
    Fault(PRODUCTS, "j < n ? x.at[", "true ? x.at[", "a product's missing columns are those after it"),
    Fault("cpu/layers/winograd.hpp", "n + first > 0", "n > 0", "a large image's last block of tiles alone"),
    Fault(ATTENTION, "probability * (load(ds_row + j) - delta) * scale", "probability * load(ds_row + j) * scale", "softmax's gradient without its mean"),
    Fault(WORK, "std::uint64_t(n) * unsigned(i) / unsigned(parts)", "n / unsigned(parts) * unsigned(i)", "chunks that leave a rest"),
    Fault(HEAP, "work.x + (r - rank_) * stride", "work.x", "each rank reads its own part for all"),
    Fault("cpu/node/work.hpp", "i < kKey; ++i) {", "i < 2; ++i) {", "mismatches in all but the kind"),
    Fault(NODE, "agreement.none_symmetric &= announced(r).place < 0;", "", "symmetric on some ranks is symmetric on none"),
    Fault(NODE, "attach.cancel_copies();", "", "after an error: a frozen rank makes the copy that it has prepared"),
    Fault(HEAP, "MAP_PRIVATE |", "MAP_SHARED |", "after an error: a frozen rank writes into a symmetric array"),
    Fault(BARRIER, "anyone_left() && is_abandoned()", "false", "after an error: a late rank does its work"),
    Fault(BARRIER, "on_wait(moves_messages)", "on_wait(false)", "a rank that waits moves no messages"),
    Fault(ATTACH, "!copy_piece(WRITE, r, array_of", "r > rank_ && !copy_piece(WRITE, r, array_of", "lower ranks do not get the result"),
    Fault(ATTACH, "copy_range(READ, r, {0, pushed.first}, work.x) &&", "", "a broadcast without the part before the root's"),
    Fault(HEAP, "copy_range(work.x, theirs, {pushed.second, work.bytes()});", "", "a symmetric broadcast without its end"),
    Fault(WORK, "Range{half, row_bytes}", "Range{row_bytes - half, row_bytes}", "the middle byte of a row is not swapped"),
    Fault(RING, "ring_begin_ ? begin : 0", "ring_begin_ ? 0 : 0", "a segment over the one that others read"),
    Fault(RING, "segment(r, bytes) + offset;", "segment(r, bytes);", "each rank folds what is for rank 0"),
    Fault(CHAIN, "Range{gap.second, range.second}}", "Range{}}", "what lies behind a rank's own share"),
    Fault(CHAIN, " || neighbors().size() == 1)", ")", "a domain of one rank relays over its own sums"),
    Fault(CHAIN, "work.widens() ? 2 * offset : offset", "offset", "partial sums of 16-bit floats overlap"),
    Fault("cpu/node/work.cpp", "owner_ranks ? owner_ranks[index] : index", "index", "an all-gather reads the first ranks, not the rails"),
    Fault(NODE, "below.agreement.same_call && below.digest", "below.digest", "a mismatch deep in the tree"),
    Fault(FAST_PATH, "= !out && !PyArray_ISCARRAY(x);", "= false;", "any memory takes the fast path"),
    Fault(FAST_PATH, "operation == kMean ? size : 1", "1", "a mean is a sum"),
    Fault(FAST_PATH, "PyArray_DIM(x, 0) != size", "false", "rows for other ranks than there are"),
    Fault(SIGNATURE, "if ((PyArray_FLAGS(array) & required) != required) return false;", "", "the native check accepts any memory"),
    Fault(SIGNATURE, "rule.written ? NPY_ARRAY_CARRAY :", "rule.written ? NPY_ARRAY_CARRAY_RO :", "a read-only array is written"),
    Fault(SIGNATURE, "Py_ssize_t i = defaults - missing; i < defaults", "Py_ssize_t i = 0; i < missing", "the first defaults for the last"),
    Fault(SIGNATURE, "for (int i = 0; i < dims; ++i) key", "for (int i = 0; i < dims - 1; ++i) key", "the last dim may be any"),
    Fault(SIGNATURE, "key.push_back(reinterpret_cast<std::uint64_t>(PyArray_DESCR(array)));", "", "any dtype of that shape"),
    Fault(SIGNATURE, "key.push_back(reinterpret_cast<std::uint64_t>(Py_TYPE(x)));", "", "1, True and a tiny float are one kind"),
    Fault(SIGNATURE, "(offset < 0 ? bytes.low : bytes.high) += offset;", "bytes.high += offset;", "arrays that run backwards"),
    Fault(SIGNATURE, "bytes.high += PyArray_ITEMSIZE(array);", "", "arrays that share their last element"),
    Fault(SIGNATURE, "n == 0 || maximum < limit", "n == 0 || maximum <= limit", "an index one behind the end"),
    Fault(SIGNATURE, "if (rule.letter == U32 && value >> 32) return false;", "", "2**32 where numbers are below it"),
)  # fmt: skip

TESTS = (
    "tests/ops",
    "tests/compress",
    "tests/nn",
    "tests/comm/transport/shared_memory/test_domains.py",
    "tests/comm/transport/shared_memory/test_node.py",
    "tests/comm/transport/shared_memory/test_node_failures.py",
    "tests/comm/test_communicator.py",
    "tests/reduce",
)


def main() -> int:
    """Plant each; 0 if all were caught."""
    parser = argparse.ArgumentParser("python -m tests.support.mutants.kernels", description=__doc__)
    parser.add_argument("--only", default="", help="faults whose words contain this")
    parser.add_argument("--first", type=int, default=1, help="number of the fault to begin with")
    asked = parser.parse_args()
    chosen = [fault for fault in FAULTS[asked.first - 1 :] if asked.only in fault.description]
    folder = Path(tempfile.mkdtemp(prefix="hpcai-kernels-"))
    missed = []
    try:
        copy = copied(folder / "tree")
        _build(copy, folder / "build", check=True)
        assert _passes(copy), "tests fail without any fault"
        for i, fault in enumerate(chosen):
            began, caught = time.monotonic(), _caught(fault, copy, folder / "build")
            missed += [] if caught else [fault]
            word = f"caught by {caught}" if caught else "NOT CAUGHT"
            print(
                f"[{i + 1}/{len(chosen)}] {fault.file}: {fault.description}: {word} "
                f"({time.monotonic() - began:.0f} s)",
                flush=True,
            )
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    print(f"{len(chosen) - len(missed)} of {len(chosen)} faults in kernels caught")
    return 1 if missed else 0


def _caught(fault: Fault, copy: Path, build: Path) -> str:
    path = copy / "kernels" / fault.file
    text = path.read_text()
    assert text.count(fault.old) == 1, (
        f"{fault.file} has {text.count(fault.old)} of {fault.old!r}; expected 1"
    )
    try:
        path.write_text(text.replace(fault.old, fault.new))
        return "the compiler" if not _build(copy, build) else "" if _passes(copy) else "tests"
    finally:
        path.write_text(text)


def _build(copy: Path, build: Path, check: bool = False) -> bool:
    """Compile what has changed, and put the module where Python finds it."""
    quiet = None if check else subprocess.DEVNULL
    if not build.exists():
        configure = [
            "cmake",
            "-DHPCAI_CUDA=OFF",
            "-S",
            str(copy),
            "-B",
            str(build),
            "-DCMAKE_BUILD_TYPE=Release",
            f"-DPython_EXECUTABLE={sys.executable}",
        ]
        subprocess.run(configure, check=True, stdout=subprocess.DEVNULL)
    done = subprocess.run(
        ["cmake", "--build", str(build), "-j", "2"],
        stdout=subprocess.DEVNULL,
        stderr=quiet,
        check=check,
    )
    for module in build.glob("_native*.so"):
        (copy / "hpcai" / module.name).unlink(missing_ok=True)
        shutil.copy2(module, copy / "hpcai" / module.name)
    return done.returncode == 0


def _passes(copy: Path) -> bool:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-xq",
        "-m",
        "not big",
        "-p",
        "no:cacheprovider",
        "--timeout",
        "60",
        *TESTS,
    ]
    environment = {
        **os.environ,
        "PYTHONPATH": str(copy),
        "PYTHONDONTWRITEBYTECODE": "1",
        "HPCAI_KERNELS": "required",
    }
    running = subprocess.Popen(
        command,
        cwd=copy,
        env=environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        return running.wait(600) == 0
    except subprocess.TimeoutExpired:
        os.killpg(running.pid, 9)
        running.wait()
        return False


if __name__ == "__main__":
    sys.exit(main())
