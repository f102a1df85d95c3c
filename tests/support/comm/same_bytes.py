"""What comm/calls/test_same_bytes.py shares with other tests."""

import contextlib
import ctypes
import platform

MODES = {"x86_64": (7, 0x8040, 0x4000), "aarch64": (0, 1 << 24, 1 << 22)}
"""The word of fenv_t with the mode, its bits that flush subnormal numbers, and its bits that round
upwards.
"""


@contextlib.contextmanager
def other_mode(on):
    """This thread flushes subnormal numbers, as after loading a library built with -ffast-math, and
    rounds upwards.
    """
    libm = ctypes.CDLL("libm.so.6")
    (word, flushes, upwards) = MODES[platform.machine()]
    before = (ctypes.c_uint32 * 8)()
    changed = (ctypes.c_uint32 * 8)()
    libm.fegetenv(before)
    changed[:] = before
    changed[word] |= (flushes | upwards) * on
    libm.fesetenv(changed)
    try:
        yield
        libm.fegetenv(changed)
        assert bool(changed[word] & flushes) == on, "the program's mode was not restored"
    finally:
        libm.fesetenv(before)
