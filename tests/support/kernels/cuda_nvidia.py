"""What cuda/test_nvidia.py shares with other tests."""

from __future__ import annotations

from tests.cuda.emulator import CUDA

FILES = sorted(path.name for path in CUDA.glob("*.cu"))
