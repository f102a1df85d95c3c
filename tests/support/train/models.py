"""What train/private/test_models.py shares with other tests."""

import numpy as np

from hpcai.nn.table import LANGUAGE, MODELS

TINY = {
    "layers": 1,
    "width": 8,
    "heads": 2,
    "context": 8,
    "channels": (4,),
    "hidden": (4,),
    "hidden_width": 8,
}


def text(folder):
    (folder / "text.txt").write_text("one two three " * 300)
    return f"text:{folder / 'text.txt'}"


def tiny(model, folder):
    shape = {name: value for name, value in TINY.items() if name in MODELS[model].options}
    data = (*np.random.default_rng(0).normal(size=(4, 8, 8, 8)),) if model == "fcn" else "digits"
    if model in LANGUAGE:
        shape["test_fraction"] = 0.1
    return shape | {
        "model": model,
        "data": text(folder) if model in LANGUAGE else data,
        "batch": 4,
        "steps": 2,
    }
