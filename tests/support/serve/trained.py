"""Small models, trained for a step or two, from which tests restore."""

import json

import numpy as np

from hpcai import fit, run_threads
from hpcai.data.in_memory.arrays import from_arrays
from hpcai.parallel import mesh as meshes

GPT = {"layers": 2, "width": 16, "heads": 4, "context": 8, "batch": 8, "steps": 3}


def text(folder, length=600):
    """A file of text."""
    path = folder / "text.txt"
    path.write_bytes(np.random.default_rng(0).integers(97, 123, length, np.uint8).tobytes())
    return f"text:{path}"


def points():
    """Samples in the plane, with three classes that have names."""
    rng = np.random.default_rng(1)
    x = rng.standard_normal((90, 2))
    y = np.array(["ash", "elm", "oak"])[np.arange(90) % 3]
    return from_arrays(x + (np.arange(90) % 3)[:, None], y, name="points")


def on_mesh(axes, program):
    """The results of `program(mesh)` on the ranks of a mesh such as tp=2,pp=2; ranks are threads."""
    sizes = meshes.Sizes(
        **{key: int(count) for key, count in (axis.split("=") for axis in axes.split(",") if axis)}
    )
    return run_threads(
        sizes.dp * sizes.tp * sizes.pp, lambda comm: program(meshes.mesh(comm, sizes))
    )


def trained(folder, model, data, **options):
    """The path of the run, and what `fit` returned."""
    finished = fit(model, data, run_dir=str(folder / "run"), **({"steps": 2} | options))
    return str(folder / "run"), finished


TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}{{ eos_token }}{% endfor %}"
    "{{ mood }}{% if add_generation_prompt %}a:{% endif %}"
)


def chat_model(folder):
    """The path of a run of a gpt over bytes with a chat template, whose turns end with a newline."""
    path, _ = trained(folder, "gpt", text(folder, 1000), **GPT | {"context": 96})
    (folder / "run" / "tokenizer_config.json").write_text(
        json.dumps({"chat_template": TEMPLATE, "eos_token": "\n"})
    )
    return path
