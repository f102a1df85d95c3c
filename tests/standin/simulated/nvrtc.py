"""NVRTC: each public function takes the place of cupy's.

A binary holds only the source, which is compiled at its first launch.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from .kernels import Program

_programs: dict[int, Program] = {}
_handles = itertools.count(1)


def getVersion() -> tuple[int, int]:
    """Return a version that NVIDIA has not made, so that no cache takes these binaries for real
    ones.
    """
    return 13, 99


def getSupportedArchs() -> tuple[int, ...]:
    return (90,)


def createProgram(src: str, name: str, headers: Sequence[str], include_names: Sequence[str]) -> int:
    handle = next(_handles)
    _programs[handle] = Program(src, [], [])
    return handle


def destroyProgram(prog: int) -> None:
    del _programs[prog]


def addNameExpression(prog: int, name: str) -> None:
    _programs[prog].templates.append(name)


def getLoweredName(prog: int, name: str) -> str:
    return _programs[prog].lowered_name(name)


def compileProgram(prog: int, options: Sequence[str]) -> None:
    _programs[prog].options.extend(options)


def getProgramLog(prog: int) -> str:
    return ""


def getCUBIN(prog: int) -> bytes:
    return _programs[prog].binary()


def getPTX(prog: int) -> bytes:
    return _programs[prog].binary()
