"""Patterns of pruned weights, as PyTorch makes them for its semi-structured kernels."""

import numpy as np
import pytest

from hpcai import nn
from hpcai.errors import UsageError
from hpcai.nn import pruning


@pytest.mark.slow
@pytest.mark.parametrize("left, among", [(2, 4), (1, 4), (4, 8)])
def test_the_kept_weights_match_pytorch(left, among):
    torch = pytest.importorskip("torch")
    from torch.ao.pruning import WeightNormSparsifier

    layer = torch.nn.Linear(48, 10)
    sparsifier = WeightNormSparsifier(1.0, (1, among), among - left)
    sparsifier.prepare(torch.nn.Sequential(layer), [{"tensor_fqn": "0.weight"}])
    sparsifier.step()
    expected = layer.parametrizations.weight[0].mask.numpy() == 0
    weight = layer.parametrizations.weight.original.detach().numpy()  # (outputs, inputs)
    np.testing.assert_array_equal(pruning.n_m_mask(np.abs(weight), left, among, True), expected)
    np.testing.assert_array_equal(
        pruning.n_m_mask(np.abs(weight.T), left, among, False), expected.T
    )


def test_equal_weights_and_a_last_group_that_is_shorter():
    gone = pruning.n_m_mask(np.ones((1, 7)), 2, 4, True)
    np.testing.assert_array_equal(gone, [[0, 0, 1, 1, 0, 0, 1]])
    assert not pruning.n_m_mask(np.zeros((3, 2)), 2, 4, True).any()


def test_arrays_without_inputs_have_no_pattern():
    model = nn.sequential("one", nn.linear("linear1", 4, 3), loss=nn.softmax_cross_entropy())
    assert pruning.inputs_last_by_name(model, ["linear1.weight"]) == {"linear1.weight": False}
    with pytest.raises(UsageError, match=r"linear1\.bias multiplies no inputs"):
        pruning.inputs_last_by_name(model, ["linear1.bias"])


def test_a_model_without_matrices_is_pruned_only_by_name():
    shapes = {"norm.weight": (4,), "embedding.token": (9, 4)}
    with pytest.raises(
        UsageError, match=r"no matrix to prune; name arrays: it has norm\.weight, embedding\.token"
    ):
        pruning.prunable(shapes)
    assert pruning.prunable(shapes, ["*.token"]) == ["embedding.token"]
