"""What an environment makes of a solver group's reports: dropped resets, dropped steps, and the
limits of both.
"""

import numpy as np
import pytest
from gymnasium.spaces import Discrete, Text

from hpcai import rl
from hpcai.comm import threads
from hpcai.coupling.channel import Channel, GroupReport
from hpcai.coupling.layout import SolverArray
from hpcai.coupling.protocol import ACTION, OBSERVATION
from hpcai.errors import NonFiniteError, UsageError
from hpcai.tools.rl.solver_env import SolverEnv

GOOD = GroupReport(0, {"u": np.array([1.0, 2.0])}, 3.0, False, False)
DROPPED = GroupReport(0, {}, 0.0, False, True, "it diverged")
PUSH = np.zeros(1)


class ScriptedChannel(Channel):
    """One group that answers with these reports, and then repeats the last."""

    def __init__(self, *reports):
        self.comm = threads.alone()
        self.count = 1
        self.groups = range(1)
        self.observations = {"u": SolverArray("u", (2,), np.dtype("f8"), OBSERVATION, False)}
        self.actions = {"push": SolverArray("push", (1,), np.dtype("f8"), ACTION, False)}
        self.reports = list(reports)
        self.seeds = []

    def reset(self, group, seed):
        self.seeds.append(seed)

    def send(self, group, actions):
        pass

    def ready(self, wait=True):
        return [0]

    def receive(self, group):
        return self.reports.pop(0) if len(self.reports) > 1 else self.reports[0]


def test_a_reset_is_tried_with_ten_seeds():
    channel = ScriptedChannel(*[DROPPED] * 9, GOOD)
    observation, info = SolverEnv(channel).reset(seed=0)
    assert (observation.tolist(), info) == ([1, 2], {})
    assert len(set(channel.seeds)) == 10
    with pytest.raises(NonFiniteError, match="10 resets in a row have failed; it diverged"):
        SolverEnv(ScriptedChannel(*[DROPPED] * 10, GOOD)).reset(seed=0)


def test_environments_wait_for_the_reset_that_succeeds():
    channel = ScriptedChannel(DROPPED, DROPPED, GOOD)
    observations, infos = rl.Environments(channel).reset(seed=0)
    assert (observations.tolist(), infos) == ([[1, 2]], {})
    assert len(channel.seeds) == 3


def test_ten_episodes_in_a_row_that_fail_in_their_first_step_are_an_error():
    env = SolverEnv(ScriptedChannel(GOOD, GOOD, *[DROPPED, GOOD] * 10, DROPPED))
    env.reset(seed=0)
    assert env.step(PUSH)[1] == 3
    for _ in range(10):  # the first of these failures is in a second step
        observation, *rest = env.step(PUSH)
        assert observation.tolist() == [0, 0]
        assert rest == [0, False, True, {"dropped": "it diverged"}]
        env.reset()
    with pytest.raises(
        NonFiniteError, match="10 episodes in a row have failed in their first step; it diverged"
    ):
        env.step(PUSH)


def test_an_iteration_without_a_valid_step_changes_no_parameter():
    def train(steps):
        envs = rl.Environments(ScriptedChannel(*[GOOD, DROPPED] * 8))
        return rl.ppo(envs, steps, (4,), (4,), rollout=2, quiet=True)

    agent = train(2)
    assert agent.history[0]["dropped"] == 1
    assert np.array_equal(agent.flat, train(0).flat)


@pytest.mark.parametrize("end", ["terminated", "truncated"])
def test_an_episode_cannot_end_with_its_reset(end):
    with pytest.raises(UsageError, match="RUNNING from solver group 0 after a reset"):
        SolverEnv(ScriptedChannel(GOOD._replace(**{end: True}))).reset()


def test_what_a_solver_cannot_do_is_refused():
    channel = ScriptedChannel(GOOD)
    with pytest.raises(UsageError, match="no options for the reset of a solver"):
        SolverEnv(channel).reset(options={"low": 1})
    for space in (3, Text(4)):
        with pytest.raises(UsageError, match="expected a space for the action 'push'"):
            SolverEnv(channel, action_space=space)
    for more in ({"count": 2}, {"comm": object()}):
        with pytest.raises(UsageError, match="leave count and comm out"):
            rl.Environments(channel, **more)
    with pytest.raises(UsageError, match="elastic: solver groups belong to one learner rank"):
        rl.ppo(rl.Environments(channel), 1, elastic="shrink")
    channel.actions = {}
    with pytest.raises(UsageError, match="declares only observations"):
        SolverEnv(channel, action_space=Discrete(2))
