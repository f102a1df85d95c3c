"""The stand-in for cupy is as strict as cupy. Where cupy is installed, the two are compared; that needs no GPU."""

import functools
import importlib.util
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests import cupy_probe, device

pytestmark = pytest.mark.skipif(device.REAL, reason="the installed cupy is tested elsewhere")
needs_cupy = pytest.mark.skipif(importlib.util.find_spec("cupy_backends") is None, reason="cupy is not installed")

ROOT = Path(__file__).parents[1]
MEMBERS = {
    "cuda.Device": "use synchronize mem_info compute_capability attributes pci_bus_id",
    "cuda.Event": "done record synchronize",
    "cuda.Stream": "done record synchronize wait_event",
    "cuda.nccl": "get_unique_id NcclCommunicator NcclCommunicator.allReduce",
    "RawModule": "get_function",
    "RawKernel": "__call__",
}
"""Names that hpcai reaches through objects, which a search of its source cannot attribute to cupy."""


@pytest.fixture(scope="module")
def xp():
    return device.library("cupy")


@functools.cache
def used_names() -> frozenset[str]:
    """Return the names below `cupy` that hpcai's source uses."""
    names = set()
    for path in (ROOT / "hpcai").rglob("*.py"):
        text = path.read_text()
        names.update(re.findall(r'(?:(?<!hpcai\.)\b_?xp|\bcupy|namespace\([^()]*\)|\["cupy"\])\.(\w+(?:\.\w+)*)', text))
        if "cuda.runtime" in text:  # held in a variable named runtime, cuda or _cuda
            calls = re.findall(r"(?:(?<![\w.])(?:self\.)?_?cuda|\bruntime)\.(?!runtime|Event|py\b)(\w+)", text)
            names.update(f"cuda.runtime.{name}" for name in calls)
    return frozenset(names - {"namespace"})


@functools.cache
def probed(real: bool) -> dict[str, Any]:
    """Run cupy_probe.py on cupy or on the stand-in, with no GPU visible."""
    xp = device.library("cupy")
    names = {*used_names(), *xp.FUNCTIONS, *xp.CONSTRUCTORS, *xp.LIKE, *xp.UFUNCS}
    names |= {f"ndarray.{name}" for name in vars(xp.ndarray) if not name.startswith("_")}
    names |= {f"{owner}.{name}" for owner, members in MEMBERS.items() for name in members.split()}
    paths = ([] if real else [device.STANDIN]) + [path for path in sys.path if path != device.STANDIN]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(paths), "CUDA_VISIBLE_DEVICES": "", "STANDIN_DEVICES": "0"}
    command = [sys.executable, "-m", "tests.cupy_probe", *sorted(names)]
    done = subprocess.run(command, capture_output=True, text=True, env=variables, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["file"].startswith(device.STANDIN) != real
    return report


def test_every_name_that_hpcai_uses_is_in_the_standin_and_every_cuda_call_is_probed(xp):
    assert {"cuda.runtime.eventQuery", "cuda.runtime.hostUnregister", "cuda.Event", "tanh"} <= used_names()
    for name in used_names():
        functools.reduce(getattr, name.split("."), xp)
    calls = {name for name in used_names() if name.startswith("cuda.")}
    missing = {name for name in calls if not any(re.match(rf"{name}\b", expression) for expression in cupy_probe.EXPRESSIONS)}
    assert not missing, "add these to tests/cupy_probe.py"


@needs_cupy
@pytest.mark.slow
def test_parameters_and_return_types_are_cupys():
    """The stand-in may lack optional parameters at the end."""
    different = {}
    for name, real in probed(True)["signatures"].items():
        standin = probed(False)["signatures"][name]
        if real["parameters"] is not None:
            count = len(standin["parameters"])
            same = real["parameters"][:count] == standin["parameters"] and all(
                "=" in parameter for parameter in real["parameters"][count:]
            )
            if not same or len({real["returns"], standin["returns"]} - {None}) > 1:
                different[name] = real, standin
    assert not different


@needs_cupy
@pytest.mark.slow
def test_values_and_exceptions_are_cupys():
    real, standin = (probed(is_real)["outcomes"] for is_real in (True, False))
    assert not [outcome for outcome in real.values() if "NameError" in outcome or "SyntaxError" in outcome]
    assert {
        expression: (real[expression], standin[expression]) for expression in real if real[expression] != standin[expression]
    } == {}


@needs_cupy
@pytest.mark.slow
def test_hpcai_raises_the_errors_that_cupys_queries_return():
    assert probed(True)["queries"] == probed(False)["queries"] == ["raises CUDARuntimeError(RuntimeError) no GPU"] * 3


def test_arrays_of_the_device_do_not_mix_with_numpys(xp):
    x, host = xp.ones((2, 3)), np.ones((2, 3))
    for mix in (
        lambda: np.asarray(x),
        lambda: x + host,
        lambda: host + x,
        lambda: np.add(x, host),
        lambda: xp.concatenate([x, host]),
        lambda: x.__setitem__(Ellipsis, host),
        lambda: host.__setitem__(Ellipsis, x),
        lambda: x.__iadd__(host),
        lambda: x.max(1, initial=0),
    ):
        with pytest.raises(TypeError):
            mix()
    assert isinstance(np.sqrt(x), xp.ndarray)
    assert isinstance(np.zeros_like(x), xp.ndarray)
    assert isinstance(np.float32(2) * x, xp.ndarray)


def test_it_differs_from_numpy_where_cupy_does(xp):
    x = xp.arange(3)
    assert (type(x.sum()), x.sum().shape) == (xp.ndarray, ())
    assert x[xp.asarray(np.array([1, 3]))].tolist() == [1, 0]
    element = x[1]
    element += 5
    assert x.tolist() == [0, 6, 2]
    x[xp.asarray(np.array([1, 1]))] = xp.asarray(np.array([7, 8]))
    assert x.tolist() == [0, 7, 2]  # of equal indices any may win
    assert np.isnan(xp.linalg.cholesky(xp.zeros((2, 2)) - 1).get()).any()
    assert not hasattr(x.flags, "writeable")
    assert not hasattr(x, "ctypes")


def test_copies_are_counted(xp):
    with device.copies() as copies:
        x = xp.zeros(100, np.float32)
        x += 1
        y = xp.asarray(np.ones(3))
        float(y.sum())
        x.get()
        y.set(np.ones(3))
    assert [(copy.way, copy.nbytes) for copy in copies] == [
        ("to device", 24),
        ("to host", 8),
        ("to host", 400),
        ("to device", 24),
    ]
