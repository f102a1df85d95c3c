"""What ops/test_foreign.py shares with other tests."""

import numpy as np
import pytest

writable_dlpack = pytest.mark.skipif(
    not np.from_dlpack(np.zeros(1)).flags.writeable, reason="this numpy only reads DLPack"
)


class WithDlpack:
    """An array that offers DLPack only, and so does not name its stream."""

    def __init__(self, memory, stream=None):
        self.memory = memory
        self.stream = stream

    def __dlpack_device__(self):
        return self.memory.__dlpack_device__()

    def __dlpack__(self, **named):
        if self.stream is None:
            return self.memory.__dlpack__(**named)
        with self.stream:
            return self.memory.__dlpack__(**named)
