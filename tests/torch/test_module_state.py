"""Which values of modules are untrained state."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import hpcai  # noqa: E402
from hpcai.comm import threads  # noqa: E402
from hpcai.torch.fit import module_state  # noqa: E402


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


def test_a_private_run_stores_nothing_that_its_passes_write(tmp_path):
    class Remembers(torch.nn.Linear):
        def __init__(self):
            super().__init__(4, 3)
            self.register_buffer("offset", torch.rand(3))
            self.calls = 0

        def get_extra_state(self):
            return self.calls

        def set_extra_state(self, state):
            self.calls = state

        def forward(self, x):
            self.calls = self.calls + 1
            return super().forward(x) + self.offset

    pytest.importorskip("dp_accounting")
    x = np.random.default_rng(1).normal(size=(96, 4)).astype(np.float32)
    y = x[:, :3].argmax(1)
    options = {"steps": 2, "batch": 24, "auto_options": (), "run_dir": str(tmp_path)}
    private = "noise_multiplier=1,delta=1e-5"
    trained = hpcai.fit(Remembers(), (x, y, -x, y), threads.alone(), private=private, **options)
    assert set(trained.parameters.untrained) == {"module.offset"}
