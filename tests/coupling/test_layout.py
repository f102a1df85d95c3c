"""The checks of the blocks that solver ranks declare, and the constants that three languages share."""

import ctypes
import itertools
import re
import subprocess

import numpy as np
import pytest

from hpcai.coupling import layout, protocol
from hpcai.errors import UsageError
from tests.coupling.conftest import INCLUDE, MPICC


def hello(start, count, shape=(4, 6), name=b"u", role=protocol.OBSERVATION, fortran=0):
    message = np.zeros(1, protocol.HELLO_MESSAGE)[0]
    message["arrays"] = 1
    message["blocks"][0] = (
        name,
        role,
        1,
        2,
        fortran,
        *([*part, 0, 0, 0, 0] for part in (shape, start, count)),
    )
    return message


@pytest.mark.smoke
def test_equal_blocks_are_sent_by_the_first_rank_that_has_them():
    left = hello((0, 0), (4, 2))
    right = hello((0, 2), (4, 4))
    empty = hello((0, 0), (0, 6))
    group = layout.from_hellos([empty, left, right, left], "the group")
    assert group.boxes == [[None], [np.s_[0:4, 0:2]], [np.s_[0:4, 2:6]], [None]]


def test_the_learner_sees_a_fortran_array_as_the_solver_does():
    assert layout.from_hellos([hello((0, 0), (4, 6), fortran=1)], "the group").arrays[0].shape == (
        6,
        4,
    )


@pytest.mark.parametrize(
    ("hellos", "message"),
    [
        ([hello((0, 0), (3, 6)), hello((2, 0), (2, 6))], "an overlap of the ranks 0 and 1"),
        # as many elements as the array
        ([hello((0, 0), (2, 6)), hello((1, 0), (2, 6))], "an overlap"),
        ([hello((0, 0), (2, 6)), hello((3, 0), (1, 6))], "got 18 elements"),
        ([hello((0, 0), (0, 6))], "got 0 elements"),
        (
            [hello((0, 0), (4, 6)), hello((0, 0), (4, 6), name=b"v")],
            "observation 'v' of float64 .* from its rank 1",
        ),
        ([hello((0, 0), (4, 6), role=protocol.ACTION)], "expected an observation"),
        (
            [hello((0, 0), (2**30, 2**30), shape=(2**30, 2**30))],
            "expected at most 1,073,741,824 bytes",
        ),
    ],
)
def test_wrong_blocks_are_refused(hellos, message):
    with pytest.raises(UsageError, match=message):
        layout.from_hellos(hellos, "the group")


WRAPPERS = """#include "hpcai.h"
int beyond(char *x, long n, long type, double limit) { return hpcai_beyond(x, n, type, limit); }
void stream(char *to, char *from, long n) { hpcai_stream(to, from, n); }
"""


@pytest.fixture(scope="module")
def header(tmp_path_factory):
    """Functions of hpcai.h, compiled as for a solver that promises to have no NaN."""
    if not MPICC.exists():
        pytest.skip("needs mpicc beside this Python")
    library = tmp_path_factory.mktemp("header") / "header.so"
    flags = ("-O2", "-ffinite-math-only", "-shared", "-fPIC")
    subprocess.run(
        [MPICC, *flags, f"-I{INCLUDE}", "-x", "c", "-", "-o", library],
        input=WRAPPERS.encode(),
        check=True,
    )
    return ctypes.CDLL(str(library))


def test_streaming_copies_exactly_its_bytes_at_any_alignment(header):
    header.stream.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_long)
    source = np.arange(1, 200, dtype=np.int32)
    for start, count in itertools.product(range(5), (0, 3, 63, 64, 65, 66, 67, 150)):
        target = np.zeros(200, np.int32)
        header.stream(target[start:].ctypes.data, source[1:].ctypes.data, 4 * count)
        assert target.tolist() == [0] * start + source[1 : 1 + count].tolist() + [0] * (
            200 - start - count
        )


def test_c_and_python_find_a_float_beyond_the_limit_at_any_position(header):
    beyond = header.beyond
    beyond.argtypes = (ctypes.c_void_p, ctypes.c_long, ctypes.c_long, ctypes.c_double)
    cases = (
        (10, 10, True),
        (-10.001, 10, False),
        (1e25, 1e30, True),
        (np.nan, 1e30, False),
        (-np.inf, 1e300, False),
    )
    for kind, (value, limit, within), position in itertools.product((0, 1), cases, range(37)):
        array = np.full(37, -9, protocol.DTYPES[kind])
        array[position] = value
        assert (
            protocol.within(array, limit)
            == (not beyond(array.ctypes.data, array.nbytes, kind, limit))
            == within
        )


@pytest.mark.parametrize("file", ["hpcai.h", "hpcai.f90"])
def test_constants_are_those_of_python(file):
    text = (INCLUDE / file).read_text()
    constants = dict(re.findall(r"HPCAI_(\w+) = (\d+)", text))
    for names in re.findall(r"enum \{ ([A-Z0-9_, ]+) \}", text):
        constants |= {
            name.removeprefix("HPCAI_"): number for number, name in enumerate(names.split(", "))
        }
    assert {"STOP", "DIVERGED", "ACTION"} < constants.keys()
    for name, number in constants.items():
        kind = re.fullmatch(r"([FI])(32|64)", name)
        expected = (
            protocol.DTYPES.index(np.dtype(f"{kind[1].lower()}{int(kind[2]) // 8}"))
            if kind
            else getattr(protocol, name)
        )
        assert int(number) == expected, name
