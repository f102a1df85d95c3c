"""All that an agent's actions depend on is equal on all ranks and is restored from a checkpoint, or
the difference is refused.
"""

import numpy as np
import pytest
from gymnasium.spaces import Box, Dict, Discrete, Tuple

from hpcai import nn, rl
from hpcai.comm import threads
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.rl import checkpoints, fixed
from tests.support.rl.state import ALGORITHMS, PAIR, Anything, train

pytestmark = pytest.mark.parametrize("algorithm", ALGORITHMS)


HEAT = Box(0, 50, (2,))


def action(agent, spaces):
    return agent.act(Anything(spaces).reset(seed=1)[0])


OTHERS = {
    "low": ((PAIR, HEAT), (PAIR, Box(1, 50, (2,)))),
    "one high": ((PAIR, Box(0, np.float32([1, 2]))), (PAIR, Box(0, np.float32([1, 3])))),
    "no bound": ((PAIR, Box(0, np.inf, (2,))), (PAIR, HEAT)),
    "tiny bounds": ((PAIR, Box(0, 1e-9, (2,))), (PAIR, Box(0, 2e-9, (2,)))),
    "shape of actions": ((PAIR, HEAT), (PAIR, Box(0, 50, (1, 2)))),
    "first action": ((PAIR, Discrete(3, start=-1)), (PAIR, Discrete(3))),
    "names of actions": ((PAIR, Dict(a=HEAT, b=PAIR)), (PAIR, Dict(a=HEAT, c=PAIR))),
    "bounds of a part": ((PAIR, Dict(a=HEAT, b=PAIR)), (PAIR, Dict(a=HEAT, b=HEAT))),
    "first observation": ((Discrete(2, start=1), HEAT), (Discrete(2), HEAT)),
    "kind of observations": ((Discrete(2), HEAT), (PAIR, HEAT)),
    "names of observations": ((Dict(a=PAIR, b=PAIR), HEAT), (Dict(a=PAIR, c=PAIR), HEAT)),
    "parts of a tuple": (
        (Tuple([Discrete(2), Discrete(3)]), HEAT),
        (Tuple([Discrete(3), Discrete(2)]), HEAT),
    ),
}


def test_other_spaces_are_refused(algorithm, tmp_path):
    for name, (spaces, others) in OTHERS.items():
        run = tmp_path / name
        trained = train(algorithm, spaces, run_dir=run)
        np.testing.assert_equal(
            action(rl.load(run, Anything(spaces)), spaces), action(trained, spaces)
        )
        with pytest.raises(
            CheckpointError, match="expected the checkpoint's .* give the spaces of the run"
        ):
            rl.load(run, Anything(others))
        with pytest.raises(CheckpointError, match="give the spaces of the run"):
            train(algorithm, others, 2, run_dir=run, resume="auto")
        with pytest.raises(UsageError, match="same (count and )?spaces"):
            threads.run(
                2, lambda comm, name=name: train(algorithm, OTHERS[name][comm.rank], comm=comm)
            )


def test_parts_meet_by_name_and_bounds_of_observations_do_not_matter(algorithm, tmp_path):
    parts = [("a", HEAT), ("b", PAIR)]
    spaces = (Dict(parts), Dict(parts))
    turned = (Dict(parts[::-1]), Dict(parts[::-1]))
    trained = train(algorithm, spaces, run_dir=tmp_path)
    loaded = rl.load(tmp_path, Anything((Dict([("b", HEAT), ("a", PAIR)]), turned[1])))
    np.testing.assert_equal(action(loaded, spaces), action(trained, spaces))
    for agent in threads.run(
        2, lambda comm: train(algorithm, (spaces, turned)[comm.rank], comm=comm)
    ):
        np.testing.assert_equal(action(agent, spaces), action(trained, spaces))
    train(algorithm, spaces, run_dir=tmp_path / "same")
    resumed = train(algorithm, turned, 2, run_dir=tmp_path, resume="auto")
    assert (
        resumed.flat.tobytes()
        == train(algorithm, spaces, 2, run_dir=tmp_path / "same", resume="auto").flat.tobytes()
    )


def test_ranks_with_other_layers_are_refused(algorithm):
    def program(comm):
        policy = [
            nn.linear("first", 2, 4),
            (nn.relu, nn.gelu)[comm.rank]("middle"),
            nn.linear("last", 4, 2),
        ]
        train(algorithm, (PAIR, HEAT), comm=comm, policy=policy)

    with pytest.raises(UsageError, match="layers: expected the same on all ranks"):
        threads.run(2, program)


def test_a_checkpoint_without_spaces_loads_and_resumes(algorithm, tmp_path, monkeypatch, capsys):
    snapshot = checkpoints.LearnerState.snapshot

    def as_released(state):
        saved = snapshot(state)
        del saved.meta["reinforcement"]["spaces"]
        return saved

    spaces = (PAIR, HEAT)
    with monkeypatch.context() as patch:
        patch.setattr(checkpoints.LearnerState, "snapshot", as_released)
        trained = train(algorithm, spaces, run_dir=tmp_path)
    env = Anything(spaces)
    np.testing.assert_equal(action(rl.load(tmp_path, env), spaces), action(trained, spaces))
    assert not capsys.readouterr().err
    env.has_default_bounds = True  # as a solver without an action_space has
    with pytest.raises(CheckpointError, match="expected the bounds of actions"):
        rl.load(tmp_path, env)
    assert train(algorithm, spaces, 2, run_dir=tmp_path, resume="auto").iterations == 2


def test_buffers_and_frozen_parameters_are_state(algorithm, tmp_path):
    torch = pytest.importorskip("torch")

    class Network(torch.nn.Module):
        def __init__(self, seed, outputs):
            super().__init__()
            torch.manual_seed(seed)
            self.frozen = torch.nn.Linear(2, 8).requires_grad_(False)
            self.last = torch.nn.Linear(8, outputs)
            self.register_buffer("shift", torch.randn(8), persistent=False)
            self.register_buffer("order", torch.randperm(8) + 2**40)
            self.register_buffer("mask", torch.rand(8) > 0.3)

        def forward(self, x):
            return self.last((self.frozen(x) + self.shift)[:, self.order - 2**40] * self.mask) / 10

    def networks(seed):
        return {"policy": Network(seed, 2)} | (
            {"value": Network(seed + 9, 1)} if algorithm == "ppo" else {}
        )

    spaces = (PAIR, HEAT)
    expected = train(algorithm, spaces, run_dir=tmp_path / "one", **networks(0))
    of_ranks = [networks(0), networks(1)]
    agents = threads.run(
        2,
        lambda comm: train(
            algorithm, spaces, comm=comm, run_dir=tmp_path / "two", **of_ranks[comm.rank]
        ),
    )
    for agent in (*agents, rl.load(tmp_path / "two", Anything(spaces), **networks(2))):
        np.testing.assert_equal(action(agent, spaces), action(expected, spaces))
    expected = train(algorithm, spaces, 2, run_dir=tmp_path / "one", resume="auto", **networks(0))
    resumed = train(algorithm, spaces, 2, run_dir=tmp_path / "two", resume="auto", **networks(3))
    assert resumed.flat.tobytes() == expected.flat.tobytes()
    others = networks(0)
    others["policy"].register_buffer("further", torch.ones(1))
    with pytest.raises(CheckpointError, match="buffers and frozen parameters of the sizes"):
        rl.load(tmp_path / "one", Anything(spaces), **others)


def test_fixed_arrays_have_each_tensor_once_in_f32_and_all_other_state(algorithm, tmp_path):
    torch = pytest.importorskip("torch")

    class Network(torch.nn.Linear):
        def __init__(self, number):
            super().__init__(2, 2)
            self.register_buffer("short", torch.full((1, 2), number + 0.5, dtype=torch.bfloat16))
            self.register_buffer("tied", self.short)
            self.register_buffer("long", torch.tensor(0.1, dtype=torch.float64))
            self.register_buffer("count", torch.tensor(256 + number, dtype=torch.int16))
            self.register_buffer("unset", None)
            self.register_buffer("sparse", torch.eye(2)[:number].to_sparse())
            self.extra = "x" * 100 * number

        def get_extra_state(self):
            return self.extra

        def set_extra_state(self, state):
            self.extra = state

    modules = [Network(1), Network(2)]

    def program(comm):
        policy = modules[comm.rank]
        return train(algorithm, (PAIR, HEAT), comm=comm, policy=policy, run_dir=tmp_path)

    agents = threads.run(2, program)
    expected = {
        "policy.short": [1.5, 1.5],
        "policy.long": [np.float32(0.1)],
        "policy.count": [1, 1],
    }
    arrays = agents[1].fixed_arrays()
    assert {name: arrays[name].tolist() for name in fixed.sizes(arrays)} == expected
    assert (modules[1].tied.tolist(), modules[1].long.item(), modules[1].count.item()) == (
        [[1.5, 1.5]],
        0.1,
        257,
    )
    loaded = Network(2)
    rl.load(tmp_path, Anything((PAIR, HEAT)), policy=loaded)
    for module in (modules[1], loaded):
        assert (module.extra, module.sparse.to_dense().tolist()) == ("x" * 100, [[1, 0]])
