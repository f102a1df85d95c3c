"""Which values of modules are untrained state."""

import pytest

torch = pytest.importorskip("torch")

from hpcai.torch import module_state  # noqa: E402


def test_all_parameters_of_a_second_module_are_state_unless_the_first_trains_them():
    def modules():
        net = torch.nn.Linear(2, 2)
        average = torch.nn.Linear(2, 2)
        net.bias.requires_grad_(False)
        average.bias.requires_grad_(False)
        average.tied = net.weight
        return {"module": net, "average": average}

    saved = modules()
    restored = modules()
    source, target = map(module_state.access, (saved, restored))
    assert sorted(source.names()) == ["average.bias", "average.weight", "module.bias"]
    target.write(source.read(source.names()))
    assert torch.equal(restored["average"].weight, saved["average"].weight)
    assert not torch.equal(restored["module"].weight, saved["module"].weight)
