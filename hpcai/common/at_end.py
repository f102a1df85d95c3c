"""Functions that run after all exit functions which a program has registered since `import hpcai`.

A launcher may kill all ranks when one exits with a code other than 0. MPI_Finalize, which waits for
all ranks, therefore comes here: after a function that saves, even if that was registered before
`hpcai.init()`.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable

functions: list[Callable[[], object]] = []
"""They run in this order."""


@atexit.register
def _run() -> None:
    for function in functions:
        function()
