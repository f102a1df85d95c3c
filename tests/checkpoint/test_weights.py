"""Parameters by name: quantized ones, and those with LoRA adapters."""

import numpy as np
import pytest

from hpcai.checkpoint import adapters, boxes, finding, weights
from hpcai.checkpoint.contents import FlatLayout
from hpcai.common.xp import int4
from hpcai.errors import CheckpointError

IDENTITY = {"model": "own", "dtype": "f32", "hidden": [], "channels": [], "activation": "relu"}
IDENTITY |= {"batch": 1, "optimizer": "adam", "reduction": "mean", "seed": 0}
INPUTS = {"shape": [4], "classes": 2, "scale": 1, "shift": 0, "context": 0, "features": 0}
INPUTS |= {"class_weights": None, "own_model": True}


def written(folder, arrays, **identity):
    """Return the reader of a new checkpoint."""
    model = weights.Weights(arrays, IDENTITY | identity, INPUTS)
    return finding.newest(weights.write(model, folder))


def test_levels_take_a_byte_or_half_of_one_and_zeros_a_bit(tmp_path):
    arrays = {
        "zeros": np.zeros(64),
        "odd": np.arange(-8, 7).reshape(3, 5).astype(int4),
        "even": np.array([7, -1, 3, 2]).astype(int4),
        "bytes": np.array([[-128, 127, 5]], np.int8),
    }
    path = written(tmp_path, arrays, dtype="f64", quantized="int4").path
    assert weights.stored_bytes(path) == 8 + 8 + 2 + 3
    model = weights.read(path)
    for name, array in arrays.items():
        np.testing.assert_array_equal(model.arrays[name], array, strict=True)
    parents = ({"path": "a"}, {"path": "b"}, {"path": "c"})
    with pytest.raises(CheckpointError, match=r"of int4, which cannot be pruned; give c$"):
        model._replace(parents=parents).require_unquantized("pruned")
    with pytest.raises(CheckpointError, match="give the checkpoint that it was made of"):
        weights.require_unquantized(path, {"identity": model.identity}, "pruned")


def counting(*shape):
    return np.arange(1, 1 + np.prod(shape), dtype=np.float32).reshape(shape)


BASE = {"a.bias": counting(5), "a.weight": counting(3, 4, 5), "head.token": counting(7, 4)}
FACTORS = {
    "a.lora_left": counting(3, 4, 2),
    "a.lora_right": counting(2, 5),
    "head.lora_rows": counting(3, 4),
}


def adapted(folder, factors=FACTORS, tokens=(1, 2, 6)):
    base = written(folder / "base", BASE)
    settings = {"lora_rank": 2, "lora_alpha": 6, "lora_targets": [], "lora_tokens": tokens}
    source = written(folder / "lora", factors, base=base.digest, **settings)
    source.meta["base"] = [str(folder / "moved"), base.path]
    return source


def test_adapters_are_merged_into_whole_parameters_and_into_parts(tmp_path):
    source = adapted(tmp_path)
    weight = BASE["a.weight"] + 3 * FACTORS["a.lora_left"] @ FACTORS["a.lora_right"]
    head = BASE["head.token"].copy()
    head[[1, 2, 6]] += FACTORS["head.lora_rows"]
    merged = BASE | {"a.weight": weight, "head.token": head}
    np.testing.assert_equal(weights.arrays_of(source), merged)
    np.testing.assert_equal(adapters.merged_array(source, "a.weight"), weight)
    assert adapters.merged_identity(source) == adapters.base_of(source).meta["identity"]
    parts = (
        boxes.part("head.token", (7, 4), [(2, 6), (1, 3)], 0),
        boxes.part("a.weight", (3, 4, 5), [(1, 3), (2, 4), (1, 4)], 8),
    )
    flat = np.zeros(20, np.float32)
    adapters.fill_merged(flat, FlatLayout(20, parts), [slice(0, 20)], source)
    assert flat.tolist() == [*head[2:6, 1:3].flat, *weight[1:3, 2:4, 1:4].flat]


@pytest.mark.parametrize("name", FACTORS)
def test_a_factor_of_another_shape_is_refused(tmp_path, name):
    with pytest.raises(CheckpointError, match=r"not fit .* of its base model"):
        weights.arrays_of(adapted(tmp_path, FACTORS | {name: FACTORS[name][:, 1:]}))


def test_a_token_beyond_the_vocabulary_is_refused(tmp_path):
    with pytest.raises(CheckpointError, match="rows of tokens that do not fit"):
        weights.arrays_of(adapted(tmp_path, tokens=(1, 2, 7)))


def test_a_base_model_that_has_changed_or_is_gone_is_refused(tmp_path):
    source = adapted(tmp_path)
    written(tmp_path / "base", BASE, seed=1)
    with pytest.raises(CheckpointError, match="which has changed since"):
        adapters.base_of(source)
    (tmp_path / "base").rename(tmp_path / "elsewhere")
    with pytest.raises(CheckpointError, match="which is not there"):
        adapters.base_of(source)
