"""What checkpoint/test_writer.py shares with other tests."""

from hpcai.checkpoint import format
from hpcai.common import arena

SIZE = 4000

LAYOUT = format.full_layout(arena.layout({"w": (SIZE,)}))

META = {
    "identity": {
        "model": "tables",
        "dtype": "f32",
        "optimizer": "sgd",
        "parameters": [["w", [SIZE]]],
    },
    "embeddings": {},
}
