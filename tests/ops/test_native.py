"""Each kernel equals its reference, bit for bit, on hard values, odd lengths and unaligned starts."""

import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from hpcai.common.xp import DTYPES, accumulation_dtype
from hpcai.ops import native
from hpcai.ops.reference import layers
from tests.support.ops.native import assert_same, hard

SIZES = (0, 1, 2, 3, 7, 8, 15, 16, 17, 31, 33, 64, 101, 1000)

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("op", ["sum", "max", "min", "prod"])
@pytest.mark.parametrize("name", DTYPES)
def test_fold(name, op):
    for n, offset in itertools.product(SIZES, (0, 1)):
        x = hard(name, n, 1, offset)
        acc = hard(name, n, 2, offset).astype(accumulation_dtype(x.dtype))
        expected = layers.fold_into(acc.copy(), x, op)
        assert native.fold_into(acc, x, op) is acc
        assert_same(acc, expected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("op", ["sum", "max", "min", "prod"])
@pytest.mark.parametrize("name", DTYPES)
def test_fold_ranks(name, op):
    """In rank order, through a wider accumulator, rounded once; into all arrays, from `start` to
    `stop` and nowhere else.
    """
    for ranks, n, offset in itertools.product((2, 3, 5), (*SIZES, 127, 128, 129, 300), (0, 1)):
        xs = [hard(name, n, rank, offset) for rank in range(ranks)]
        start = n // 5
        stop = n - n // 7
        acc = xs[0].astype(accumulation_dtype(xs[0].dtype))
        for x in xs[1:]:
            layers.fold_into(acc, x, op)
        expectations = [x.copy() for x in xs]
        for expected in expectations:
            expected[start:stop] = acc[start:stop].astype(expected.dtype)
        places = [x.__array_interface__["data"][0] for x in xs]
        native.fold_ranks_into(places, places, xs[0].dtype, op, start, stop)
        for x, expected in zip(xs, expectations, strict=True):
            assert_same(x, expected)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("name", ["f16", "bf16"])
def test_every_16_bit_value_widens_and_comes_back(name):
    every = np.arange(1 << 16, dtype=np.uint16).view(DTYPES[name])
    wide = native.cast_into(np.empty(1 << 16, np.float32), every)
    assert_same(wide, every.astype(np.float32))
    assert_same(native.cast_into(np.empty_like(every), wide), every)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("name", ["f16", "bf16"])
def test_narrowing_rounds_to_nearest_even_everywhere(name):
    """Every 16-bit value, the ties between neighbors, and a float to each side of both."""
    every = np.arange(1 << 16, dtype=np.uint16).view(DTYPES[name]).astype(np.float64)
    every = np.sort(every[np.isfinite(every)])
    ties = (every[1:] + every[:-1]) / 2
    middle = np.concatenate([every, ties]).astype(np.float32)
    values = np.concatenate(
        [
            middle,
            np.nextafter(middle, np.float32(np.inf)),
            np.nextafter(middle, np.float32(-np.inf)),
            hard("f32", 100_000, 3),
        ]
    )
    assert_same(
        native.cast_into(np.empty(len(values), DTYPES[name]), values),
        layers.cast_into(np.empty(len(values), DTYPES[name]), values),
    )


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("name", ["f32", "f64", "i32", "i64"])
def test_divide(name):
    for n, divisor in itertools.product(SIZES, (1, 2, 3, 7, 1024)):
        x = hard(name, n, 4)
        expected = layers.divide_into(x.copy(), divisor)
        assert_same(native.divide_into(x, divisor), expected)


def test_without_the_kernels_the_reference_serves(monkeypatch):
    monkeypatch.setattr(native, "_native", None)
    assert not native.is_native()
    assert native.fold_into(np.ones(2), np.ones(2), "sum").tolist() == [2, 2]
    assert native.cast_into(np.ones(2, np.float16), np.full(2, 3, np.float32)).tolist() == [3, 3]
    assert native.divide_into(np.array([-7, 7]), 2).tolist() == [-3, 3]


FILES_OF_KERNELS = {
    "core": ("native", "blocks", "integers", "lossless"),
    "layers": ("products", "sequence", "images", "generation"),
    "weights": ("levels", "pruned", "packed", "groups"),
}


@pytest.mark.slow
@pytest.mark.skipif(
    not native.is_native() or "HPCAI_LANES" in os.environ, reason="once, with native kernels"
)
@pytest.mark.parametrize("lanes", ["v3", "none"])
@pytest.mark.parametrize("kernels", FILES_OF_KERNELS)
def test_older_instruction_sets_obey_the_same_laws(kernels, lanes):
    files = [Path(__file__).with_name(f"test_{name}.py") for name in FILES_OF_KERNELS[kernels]]
    if kernels == "core":
        files.append(Path(__file__).parents[1] / "comm/calls/test_same_bytes.py")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-k",
        "not float64 and not numba",
        *files,
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, env=os.environ | {"HPCAI_LANES": lanes}
    )
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("name", ["f16", "bf16"])
def test_one_nan_stays_one_nan_wherever_it_stands(name):
    for place in range(70):
        x = np.ones(70, np.float32)
        # a NaN that is infinity where its low bits are cut off
        x.view(np.uint32)[place] = 0x7F800001
        y = native.cast_into(np.empty(70, DTYPES[name]), x)
        assert np.flatnonzero(np.isnan(y.astype(np.float32))).tolist() == [place]


def test_a_checkout_without_kernels_names_the_installation_that_has_them(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [str(Path(native.__file__).parents[2]), str(tmp_path)])
    assert native.remedy() == "reinstall with a C++17 compiler"
    (tmp_path / "hpcai").mkdir()
    (tmp_path / "hpcai" / "_native.so").touch()
    assert native.remedy().startswith(
        f"the package in {tmp_path}/hpcai has them: start Python in another folder than "
    )


def test_missing_kernels_are_explained_by_the_error_of_their_build_or_of_loading_them(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(native, "__file__", str(tmp_path / "ops/native.py"))
    (tmp_path / "build_error.txt").write_text("GNU 11.3.0: fold.cpp:3:1: error: no")
    assert (
        native.remedy()
        == "their build failed with GNU 11.3.0: fold.cpp:3:1: error: no; correct that and reinstall"
    )
    monkeypatch.setattr(native, "_load_error", "version GLIBCXX_3.4.30 not found")
    assert native.remedy() == "they cannot be loaded: version GLIBCXX_3.4.30 not found"


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
def test_an_unknown_instruction_set_is_refused_also_without_init():
    program = (
        "import numpy as np; from hpcai.ops import native; native.fold_into(np.ones(2), "
        "np.ones(2), 'sum')"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        env=os.environ | {"HPCAI_LANES": "v5"},
    )
    assert "ValueError: HPCAI_LANES: expected v3 or none, got 'v5'" in done.stderr


def test_the_processor_is_asked_for_every_extension_that_the_compiler_may_use():
    root = Path(__file__).parents[2]
    if not (root / "kernels").exists():
        pytest.skip("there is no source")
    lists = re.findall(r"set\(AVX\d+ (.*)\)", (root / "CMakeLists.txt").read_text())
    requested = re.findall(
        r'(?:supports\("|bit_)(\w+)', (root / "kernels/cpu/base/simd.cpp").read_text()
    )
    assert {name.lower() for name in requested} == set(" ".join(lists).split()) - {"${AVX2}"}
