"""What train/private/test_models.py shares with other tests."""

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
    return shape | {
        "model": model,
        "data": text(folder) if model in LANGUAGE else "digits",
        "batch": 4,
        "steps": 2,
    }
