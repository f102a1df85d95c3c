"""What other libraries read is computed here in plain numpy by their conventions: GPT-2's as
transformers have them, PyTorch's layers.
"""

import json
import math

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import weights
from hpcai.tools.export.cli import main, state_dict
from tests.support.serve.trained import trained

safetensors = pytest.importorskip("safetensors.numpy")
erf = np.vectorize(math.erf)

GELU = {
    "gelu": lambda x: x * (1 + erf(x / math.sqrt(2))) / 2,
    "gelu_new": lambda x: x * (1 + np.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * x**3))) / 2,
}


def gpt2(folder, ids):
    """The scores of a folder's GPT-2, (rows, positions, tokens): matrices are (inputs, outputs); q,
    k and v are beside each other.
    """
    config = json.loads((folder / "config.json").read_text())
    p = safetensors.load_file(folder / "model.safetensors")
    heads = config["n_head"]
    width = config["n_embd"]

    def normed(x, name):
        x = x - x.mean(-1, keepdims=True)
        return (
            x / np.sqrt((x**2).mean(-1, keepdims=True) + 1e-5) * p[f"{name}.weight"]
            + p[f"{name}.bias"]
        )

    def product(x, name):
        return x @ p[f"{name}.weight"] + p[f"{name}.bias"]

    y = p["transformer.wte.weight"][ids] + p["transformer.wpe.weight"][: ids.shape[1]]
    for i in range(config["n_layer"]):
        block = f"transformer.h.{i}"
        qkv = np.split(product(normed(y, f"{block}.ln_1"), f"{block}.attn.c_attn"), 3, -1)
        q, k, v = (
            part.reshape(*ids.shape, heads, width // heads).transpose(0, 2, 1, 3) for part in qkv
        )
        scores = q @ k.transpose(0, 1, 3, 2) / math.sqrt(width // heads)
        e = np.exp(np.where(np.tri(ids.shape[1], dtype=bool), scores, -np.inf))
        mixed = (e / e.sum(-1, keepdims=True) @ v).transpose(0, 2, 1, 3).reshape(*ids.shape, width)
        y = y + product(mixed, f"{block}.attn.c_proj")
        inner = GELU[config["activation_function"]](
            product(normed(y, f"{block}.ln_2"), f"{block}.mlp.c_fc")
        )
        assert inner.shape[-1] == (config["n_inner"] or 4 * width)
        y = y + product(inner, f"{block}.mlp.c_proj")
    return (
        normed(y, "transformer.ln_f")
        @ p["transformer.wte.weight" if config["tie_word_embeddings"] else "lm_head.weight"].T
    )


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"tied": True, "gelu": "tanh"},
        {"hidden_width": 24, "dropout": 0.25, "heads": 2, "layers": 3},
        {"layers": 11},
    ],
    ids=str,
)
def test_a_gpt_is_gpt2_in_its_folder_and_comes_back(tmp_path, options):
    (tmp_path / "t.txt").write_bytes(
        bytes(np.random.default_rng(0).integers(97, 123, 900, np.uint8))
    )
    sizes = {
        "layers": 2,
        "width": 16,
        "heads": 4,
        "context": 8,
        "batch": 8,
        "steps": 12,
        "lr": 0.05,
    }
    path, run = trained(tmp_path, "gpt", f"text:{tmp_path / 't.txt'}", **sizes | options)
    folder = tmp_path / "folder"
    ids = np.random.default_rng(1).integers(0, 256, (3, 8))
    assert main([path, "--to", "hf-gpt2", "--output", str(folder)]) == 0
    config = json.loads((folder / "config.json").read_text())
    expected = sizes | options
    known = {"n_layer": "layers", "n_embd": "width", "n_head": "heads", "n_positions": "context"}
    assert {name: config[name] for name in known} == {
        name: expected[option] for name, option in known.items()
    }
    assert [config["resid_pdrop"], config["embd_pdrop"]] == [options.get("dropout", 0.0)] * 2
    assert (
        config["activation_function"]
        == {"exact": "gelu", "tanh": "gelu_new"}[options.get("gelu", "exact")]
    )
    assert np.allclose(gpt2(folder, ids).reshape(-1, 256), run.scores(ids), atol=1e-4)
    vocabulary = json.loads((folder / "tokenizer.json").read_text())["model"]["vocab"]
    # as in GPT-2's own vocabulary
    assert [vocabulary[char] for char in ("A", "z", "Ġ", "Ċ", "ÿ")] == [65, 122, 32, 10, 255]
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(tmp_path / "back")]) == 0
    back = hpcai.load(tmp_path / "back").parameters
    assert all(np.array_equal(back[name], array) for name, array in run.parameters.items())
    assert weights.read(str(tmp_path / "back")).identity["dropout"] == options.get("dropout", 0.0)


def test_a_tokenizer_goes_along_both_ways(tmp_path):
    (tmp_path / "t.txt").write_bytes(b"ab" * 300)
    path, _ = trained(
        tmp_path,
        "gpt",
        f"text:{tmp_path / 't.txt'}",
        layers=1,
        width=8,
        heads=2,
        context=8,
        batch=8,
    )
    own = json.dumps({"model": {"type": "BPE", "vocab": {"a": 0}, "merges": []}})
    (tmp_path / "run" / "tokenizer.json").write_text(own)
    assert main([path, "--to", "hf-gpt2", "--output", str(tmp_path / "folder")]) == 0
    assert (tmp_path / "folder" / "tokenizer.json").read_text() == own
    assert (
        main(["--from", "hf-gpt2", str(tmp_path / "folder"), "--output", str(tmp_path / "back")])
        == 0
    )
    assert (tmp_path / "back" / "tokenizer.json").read_text() == own


def convolved(x, weight, bias):
    """PyTorch's Conv2d with padding 1: x is (n, channels, height, width), weight (outputs,
    channels, 3, 3).
    """
    wide = np.pad(x, ((0, 0), (0, 0), (1, 1), (1, 1)))
    windows = np.lib.stride_tricks.sliding_window_view(wide, (3, 3), axis=(2, 3))
    return np.einsum("nchwij,ocij->nohw", windows, weight) + bias[:, None, None]


def test_a_state_dict_has_the_layout_of_pytorch(tmp_path):
    path, run = trained(tmp_path, "cnn", "digits", channels=(4, 6), hidden_width=10, steps=20)
    p = state_dict(weights.read(path))
    images = np.random.default_rng(0).integers(0, 17, (5, 8, 8))
    x = images[:, None] * run.data.scale + run.data.shift
    for i in (1, 2):
        x = np.maximum(convolved(x, p[f"conv{i}.weight"], p[f"conv{i}.bias"]), 0)
        x = x.reshape(*x.shape[:2], x.shape[2] // 2, 2, x.shape[3] // 2, 2).max((3, 5))
    x = np.maximum(x.reshape(5, -1) @ p["linear1.weight"].T + p["linear1.bias"], 0)
    assert np.allclose(x @ p["linear2.weight"].T + p["linear2.bias"], run.scores(images), atol=1e-4)


def test_safetensors_have_the_parameters_by_name(tmp_path):
    path, run = trained(tmp_path, "mlp", "digits", hidden=(7, 5))
    assert main([path, "--to", "safetensors", "--output", str(tmp_path / "p.safetensors")]) == 0
    stored = safetensors.load_file(tmp_path / "p.safetensors")
    run.save(tmp_path / "same.npz")
    with np.load(tmp_path / "same.npz") as same:
        assert stored.keys() == run.parameters.keys() == {*same}
        assert all(
            np.array_equal(stored[name], run.parameters[name])
            and np.array_equal(same[name], stored[name])
            for name in stored
        )


def test_a_folder_may_have_several_files_and_names_without_a_prefix(tmp_path):
    """As large models are saved, and as the first GPT-2s were published."""
    (tmp_path / "t.txt").write_bytes(b"ab" * 300)
    path, run = trained(
        tmp_path,
        "gpt",
        f"text:{tmp_path / 't.txt'}",
        layers=2,
        width=8,
        heads=2,
        context=8,
        batch=8,
        tied=True,
    )
    folder = tmp_path / "folder"
    assert main([path, "--to", "hf-gpt2", "--output", str(folder)]) == 0
    tensors = safetensors.load_file(folder / "model.safetensors")
    (folder / "model.safetensors").unlink()
    names = sorted(tensors)
    for i in (0, 1):
        some = {
            name.removeprefix("transformer."): tensors[name].astype(np.float16)
            for name in names[i::2]
        }
        safetensors.save_file(some, folder / f"model-{i + 1}-of-2.safetensors")
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(tmp_path / "back")]) == 0
    back = hpcai.load(tmp_path / "back").parameters
    assert all(
        np.array_equal(back[name], array.astype(np.float16))
        for name, array in run.parameters.items()
    )
