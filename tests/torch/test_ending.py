"""The exit codes of a program's end."""

import pytest

pytest.importorskip("torch")

from hpcai.torch.launcher import ending


def test_exit_codes_are_those_of_python():
    for argument, code in {
        None: 0,
        0: 0,
        3: 3,
        255: 255,
        256: 0,
        -1: 255,
        "a reason": 1,
        "": 1,
    }.items():
        assert ending.exit_code(SystemExit(argument)) == code
