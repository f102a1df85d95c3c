"""What released/test_paths.py shares with other tests."""

import subprocess
import sys

OPTIONAL = (
    "torch",
    "cupy",
    "fastapi",
    "uvicorn",
    "pydantic",
    "onnx",
    "onnxruntime",
    "matplotlib",
    "cryptography",
)


def python(program, *options):
    return subprocess.run(
        [sys.executable, *options, "-c", program], capture_output=True, text=True, timeout=300
    )
