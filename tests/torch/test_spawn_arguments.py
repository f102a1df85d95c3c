"""The arguments of a spawned function."""

import pytest

torch = pytest.importorskip("torch")

from hpcai.torch.launcher import spawn_arguments  # noqa: E402


def test_tensors_are_found_in_modules_dictionaries_and_lists():
    x = torch.ones(1)
    y = torch.ones(2)
    layer = torch.nn.Linear(2, 3)
    found = spawn_arguments.tensors((x, "text", {"model": layer, "more": [3, y]}))
    assert [*map(id, found)] == [*map(id, (x, layer.weight, layer.bias, y))]
