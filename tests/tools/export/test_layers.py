"""State dicts load into torch's layers of the same names, which then say the same."""

import numpy as np
import pytest

from hpcai.tools.export.cli import main
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from tests.support.serve.trained import trained

torch = pytest.importorskip("torch")
safetensors = pytest.importorskip("safetensors.numpy")


def modules(model):
    from torch import nn

    if model == "cnn":
        parts = {
            "conv1": nn.Conv2d(1, 4, 3, padding=1),
            "relu1": nn.ReLU(),
            "pool1": nn.MaxPool2d(2),
            "flatten": nn.Flatten(),
            "linear1": nn.Linear(64, 128),
            "relu": nn.ReLU(),
            "linear2": nn.Linear(128, 10),
        }
    else:
        parts = {
            "flatten": nn.Flatten(),
            "linear1": nn.Linear(64, 8),
            "relu1": nn.ReLU(),
            "linear2": nn.Linear(8, 10),
        }
    module = nn.Sequential()
    for name, part in parts.items():
        module.add_module(name, part)
    return module


@pytest.mark.parametrize("model, more", [("mlp", {"hidden": (8,)}), ("cnn", {"channels": (4,)})])
def test_torch_computes_the_same(tmp_path, model, more):
    path, run = trained(tmp_path, model, "digits", **more)
    assert main([path, "--to", "torch-state-dict", "--output", str(tmp_path / "weights.pt")]) == 0
    module = modules(model)
    module.load_state_dict(torch.load(tmp_path / "weights.pt"))
    x = np.random.default_rng(0).integers(0, 17, (6, 8, 8))
    with torch.no_grad():
        actual = module(torch.from_numpy(x[:, None] / 8 - 1).float()).numpy()
    assert np.allclose(actual, scores(restore(path), x), atol=1e-5)
    assert (
        main([path, "--to", "safetensors", "--output", str(tmp_path / "weights.safetensors")]) == 0
    )
    kept = safetensors.load_file(tmp_path / "weights.safetensors")
    assert kept.keys() == run.parameters.keys()
    assert all(np.array_equal(kept[name], array) for name, array in run.parameters.items())


def test_nothing_is_written_over_and_nothing_is_left(tmp_path, capsys):
    path, _ = trained(tmp_path, "softmax", "digits")
    before = sorted(tmp_path.iterdir())
    for arguments, code, words in [
        ([path, "--to", "safetensors", "--output", path], 2, "exists; give a new name"),
        ([path, "--output", "o"], 2, "give either --to FORM, with a checkpoint, or --from FORM"),
        ([path, "--to", "hf-gpt2", "--output", str(tmp_path / "o")], 2, "has model softmax"),
        (
            [str(tmp_path / "nothing"), "--to", "safetensors", "--output", str(tmp_path / "o")],
            1,
            "does not exist",
        ),
        (
            [path, "--to", "safetensors", "--output", str(tmp_path / "absent" / "o")],
            1,
            "No such file",
        ),
    ]:
        assert main(arguments) == code
        assert words in capsys.readouterr().err
    assert sorted(tmp_path.iterdir()) == before
