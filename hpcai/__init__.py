"""hpcai: MPI-native distributed training on arrays.

>>> import hpcai
>>> comm = hpcai.init()                       # starts MPI, or a world of one without a launcher
>>> comm.rank < comm.size
True

Importing the package starts neither MPI nor CUDA nor Numba: each name of __init__.pyi imports its
module at its first use. docs/reference/process.md lists what it changes in the process.
"""

import os

_IS_OURS = True  # common/__init__.py looks for this, so nothing above may import hpcai.common

# OpenBLAS's idle threads spin for 2**28 cycles, on the cores that our kernels need next. It reads
# this exponent when numpy is imported.
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "20")

from hpcai.common import at_end as _at_end  # noqa: E402, F401
from hpcai.common import front as _front  # noqa: E402
from hpcai.common import handlers as _handlers  # noqa: E402
from hpcai.common import importing as _importing  # noqa: E402

_importing.install()
_handlers.watch_children()  # now, since a program may start its workers before MPI

__getattr__, __dir__, __all__ = _front.attach(__name__, __file__)
