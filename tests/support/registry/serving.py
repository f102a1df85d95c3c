"""What tools/registry/test_serving.py shares with other tests."""

import pytest

pytest.importorskip("fastapi")

ROW = {"inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 3], "data": [1.0, 2.0, 3.0]}]}
