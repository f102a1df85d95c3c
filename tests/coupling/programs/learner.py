"""The learner's side of the tests: `learner.py SCENARIO "ARGUMENTS OF THE CHANNEL"`, against one of
the grid solvers.
"""

import os
import sys
import tempfile

import numpy as np
import pytest

import hpcai
from hpcai import coupling
from hpcai.errors import CheckpointError, UsageError

TRUNCATE, TERMINATE, DIVERGE, GIVE_NAN, DIE, FREEZE, LEAVE, EXIT, NAN_REWARD = range(1, 10)
GRID = 10.0 * np.arange(6)[:, None] + np.arange(4)
FORCE = np.arange(24, dtype=np.float32).reshape(6, 4) / 4


def actions(order=0):
    return {"f": FORCE, "order": [order]}


def episode(channel, group, seed):
    """Reset a group and make a step; both must give the right numbers."""
    channel.reset(group, seed)
    assert np.array_equal(channel.receive(group).observations["u"], GRID + seed)
    channel.send(group, actions())
    assert np.array_equal(channel.receive(group).observations["u"], GRID + seed + FORCE)


def values(channel):
    assert {name: (a.shape, a.dtype) for name, a in channel.observations.items()} == {
        "u": ((6, 4), "f8"),
        "counts": ((2,), "i8"),
    }
    for group in channel.groups:
        channel.reset(group, 100 * group)
    made = []
    while len(made) < 6 * len(channel.groups):  # each group at its own pace
        report = channel.receive()
        step, group = report.observations["counts"]
        assert group == report.group
        assert step == made.count(group)
        assert np.array_equal(report.observations["u"], GRID + 100 * group + step * FORCE)
        assert report[2:] == (sum(range(channel.group_size + 1)), False, False, "")
        made.append(group)
        if step < 5:
            channel.send(group, actions())
    group = channel.groups[0]
    ends = {
        TRUNCATE: (False, True, ""),
        TERMINATE: (True, False, ""),
        DIVERGE: (False, True, "reports that it has diverged"),
    }
    for number, (order, (terminated, truncated, reason)) in enumerate(
        (ends | {GIVE_NAN: (False, True, "'u' has NaN")}).items(), 2
    ):
        episode(channel, group, 2**31 - order)
        channel.send(group, actions(order))
        report = channel.receive(group)
        assert (report.terminated, report.truncated, bool(report.dropped)) == (
            terminated,
            truncated,
            bool(reason),
        )
        assert not reason or (
            reason in report.dropped
            and f"episode {number} of solver group {group} " in report.dropped
        )
        with pytest.raises(UsageError, match="expected a reset"):
            channel.send(group, actions())
    episode(channel, group, 0)
    channel.send(group, actions(NAN_REWARD))
    assert "its reward is nan" in channel.receive(group).dropped
    channel.reset(group, 5)
    # the solver has sent that reward again
    assert channel.receive(group)[2:] == (0.0, False, False, "")
    episode(channel, group, 0)
    for call, message in (
        (lambda: channel.receive(), "expected reset or send before receive"),
        (lambda: channel.reset(99), "expected a group of this rank"),
        (lambda: channel.reset(group, -1), "seed: expected an integer"),
        (lambda: channel.send(group, FORCE), "expected a dict with the actions"),
        (
            lambda: channel.send(group, {"f": FORCE.T, "order": [0]}),
            r"expected the action 'f' of float32 \(6, 4\)",
        ),
        (
            lambda: channel.send(group, {"f": FORCE, "order": [0.5]}),
            "expected the action 'order' of int32",
        ),
        (
            lambda: [channel.send(group, actions()), channel.send(group, actions())],
            "expected a receive",
        ),
    ):
        with pytest.raises(UsageError, match=message):
            call()  # the last one leaves a step under way, for the end of the program


def failures(channel, *orders):
    """Make the first group fail in these ways.

    Its replacement and the other groups must give the right numbers.
    """
    group, *others = channel.groups
    for seed, order in enumerate(orders):
        episode(channel, group, seed)
        channel.send(group, actions(order))
        report = channel.receive(group)
        assert report.truncated
        assert f"episode {seed + 1} of solver group {group} is dropped" in report.dropped
        for other in others:
            episode(channel, other, seed)
    episode(channel, group, 7)
    assert channel.dropped == len(orders)


def declared(channel):
    """All observations but the copies must be 1 to 4, after a reset and after steps."""
    channel.reset(0)
    for _ in range(3):
        for name, array in channel.receive().observations.items():
            assert name.startswith("copy") or array.tolist() == [1, 2, 3, 4], name
        channel.send(0, {name: np.ones(4) for name in channel.actions})


def dies(channel):
    episode(channel, 0, 0)
    os.kill(os.getpid(), 9)


def gymnasium_interface(channel):
    import gymnasium
    from gymnasium.utils.env_checker import check_env

    from hpcai import rl

    space = gymnasium.spaces.Dict(
        f=gymnasium.spaces.Box(-1, 1, (6, 4)), order=gymnasium.spaces.Discrete(1)
    )
    check_env(rl.SolverEnv(channel, action_space=space), skip_render_check=True)
    with pytest.raises(UsageError, match="expected an action_space for the action 'order'"):
        rl.SolverEnv(channel)
    with pytest.raises(UsageError, match="action_space: expected a space for the action 'f'"):
        rl.SolverEnv(channel, action_space=space["f"])
    envs = rl.Environments(channel, action_space=space)
    first, _ = envs.reset(seed=3)
    forces = np.stack([FORCE] * 2)
    observations, _, _, truncated, infos = envs.step(
        {"f": forces, "order": np.array([0, GIVE_NAN])}
    )
    assert observations in envs.observation_space
    assert np.array_equal(observations["u"][0], first["u"][0] + FORCE)
    assert truncated.tolist() == infos["_dropped"].tolist() == [False, True]
    # the action is ignored
    observations, rewards, _, truncated, infos = envs.step(
        {"f": forces, "order": np.array([0, DIE])}
    )
    assert observations["counts"][:, 0].tolist() == [2, 0]
    assert (rewards.tolist(), truncated.any(), infos) == ([1, 0], False, {})
    envs.close()


def bounds(channel):
    """An agent that is loaded for a solver without an action_space acts within the bounds of its
    training.
    """
    from gymnasium.spaces import Box, Dict

    from hpcai import rl

    def space(high):
        return Dict(push=Box(0, 1, (4,)), force=Box(20, high, (4,)))

    observation = rl.SolverEnv(channel).reset(seed=0)[0]
    with tempfile.TemporaryDirectory() as run:
        trained = rl.ppo(
            rl.Environments(channel, action_space=space(50)), 8, rollout=8, run_dir=run, quiet=True
        )
        for env in rl.SolverEnv(channel), rl.Environments(channel):
            force = rl.load(run, env).act(observation)["force"]
            np.testing.assert_allclose(force, trained.act(observation)["force"], rtol=1e-6)
            assert force.min() >= 20
        with pytest.raises(
            CheckpointError, match=r"expected the checkpoint's actions\[force\] Box\(20.0, 50.0"
        ):
            rl.load(run, rl.SolverEnv(channel, action_space=space(40)))


if __name__ == "__main__":
    comm = hpcai.init(program="learner")
    name, *arguments = sys.argv[1].split()
    globals()[name](
        eval(f"Channel(comm, {sys.argv[2]})", {"Channel": coupling.Channel, "comm": comm}),
        *(globals()[argument] for argument in arguments),
    )
    print("passed")
