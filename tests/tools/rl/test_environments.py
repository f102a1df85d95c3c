"""Environments over ranks against gymnasium's own vector environment."""

import gymnasium
import numpy as np
import pytest
from gymnasium.utils.env_checker import data_equivalence

from hpcai import rl
from hpcai.comm import threads
from hpcai.errors import UsageError


def play(envs):
    """Return all results of a fixed sequence of calls."""
    envs = gymnasium.wrappers.vector.RecordEpisodeStatistics(envs)
    envs.action_space.seed(0)
    results = [envs.reset(seed=5)]
    for step in range(60):
        results.append(envs.step(envs.action_space.sample()))
        results[-1][-1].get("episode", {}).pop("t", None)
        if step == 30:
            results.append(envs.unwrapped.reset(options={"reset_mask": np.arange(5) % 2 == 0}))
    return [*results, envs.reset(seed=[4, 3, 2, 1, 0])]


@pytest.mark.parametrize("ranks", [1, 2, 4])
@pytest.mark.parametrize("name", ["CartPole-v1", "Pendulum-v1", "Blackjack-v1", "Taxi"])
def test_results_are_those_of_gymnasium(name, ranks):
    name = next(known for known in gymnasium.registry if known.startswith(name))
    expected = play(gymnasium.make_vec(name, 5, "sync", max_episode_steps=17))
    assert any("episode" in result[-1] for result in expected)
    for results in threads.run(
        ranks, lambda comm: play(rl.Environments(name, 5, comm, max_episode_steps=17))
    ):
        assert data_equivalence(results, expected, exact=True)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda comm: rl.Environments("CartPol-v1", 2, comm), "cannot be made.*CartPole"),
        (
            lambda comm: rl.Environments("CartPole-v1", 1, comm),
            "at least one environment for each of 2 ranks",
        ),
        (lambda comm: rl.Environments("CartPole-v1", None, comm), "count: expected an integer"),
        (
            lambda comm: rl.Environments("CartPole-v1", 2 + comm.rank, comm),
            "the same count and spaces",
        ),
        (
            lambda comm: rl.Environments(["CartPole-v1", "Acrobot-v1"][comm.rank], 2, comm),
            "the same count and spaces",
        ),
        (
            lambda comm: rl.Environments(gymnasium.make("CartPole-v1"), 2, comm),
            "a function that returns a new gymnasium.Env",
        ),
        (lambda comm: rl.Environments(dict, 2, comm), "got one that returns dict"),
        (lambda comm: rl.Environments("CartPole-v1", 2, comm).step([0, 0]), "reset before step"),
        (
            lambda comm: [
                envs := rl.Environments("CartPole-v1", 2, comm),
                envs.reset(),
                envs.step([0]),
            ],
            "a batch of 2 actions",
        ),
        (
            lambda comm: rl.Environments("CartPole-v1", 2, comm).reset(seed=[1]),
            "seeds and a reset_mask of length 2",
        ),
    ],
)
def test_misuse_is_an_error_on_all_ranks(call, message):
    def program(comm):
        with pytest.raises(UsageError, match=message):
            call(comm)

    threads.run(2, program)


def test_wrong_ranks_masks_and_batches_are_refused():
    with pytest.raises(UsageError, match=r"comm is str; expected an hpcai\.Communicator"):
        rl.Environments("CartPole-v1", 2, "world")
    envs = rl.Environments("CartPole-v1", 2, threads.alone())
    with pytest.raises(
        UsageError, match="a reset of all environments before a reset with reset_mask"
    ):
        envs.reset(options={"reset_mask": np.array([True, False])})
    envs.reset()
    with pytest.raises(UsageError, match="a batch of 2 actions, got 0"):
        envs.step(0)


def test_frames_are_those_of_gymnasium():
    def frames(envs):
        envs.reset(seed=3)
        return envs.render()

    name = next(known for known in gymnasium.registry if known.startswith("Taxi"))
    expected = frames(gymnasium.make_vec(name, 3, "sync", render_mode="ansi"))
    assert len(set(expected)) == 3
    assert (
        threads.run(2, lambda comm: frames(rl.Environments(name, 3, comm, render_mode="ansi")))
        == [expected] * 2
    )


def test_each_environment_is_closed_once_when_it_is_replaced_or_all_are_closed():
    closed = []

    class Closing(gymnasium.Wrapper):
        def close(self):
            closed.append(self)

    envs = rl.Environments(lambda: Closing(gymnasium.make("CartPole-v1")), 2, threads.alone())
    first = envs.envs
    envs.spread_over(threads.alone())
    assert closed == first
    envs.close()
    assert closed == first + envs.envs


@pytest.mark.parametrize("name", ["CartPole-v1", "Pendulum-v1"])
def test_ranks_sample_the_same_actions_or_fill_in_only_their_own(name):
    def program(comm):
        envs = rl.Environments(name, 8, comm)
        alone = gymnasium.make_vec(name, 8, "sync")
        envs.reset(seed=0)
        alone.reset(seed=0)
        actions = envs.action_space.sample()
        with pytest.raises(UsageError, match="a batch of 8 actions"):
            envs.step(actions[comm.rank :])
        is_own = np.isin(range(8), envs.local)
        with_none = [action if own else None for action, own in zip(actions, is_own, strict=True)]
        for given in (actions, with_none):
            assert data_equivalence(envs.step(given), alone.step(actions), exact=True)
        other = np.full_like(actions, comm.rank)
        with pytest.raises(UsageError, match="expected the same actions on all ranks"):
            envs.step(other)
        with pytest.raises(UsageError, match="expected the same reset_mask on all ranks"):
            envs.reset(options={"reset_mask": is_own})
        other = envs.comm.broadcast_object(other)
        assert data_equivalence(envs.step(other), alone.step(other), exact=True)

    threads.run(2, program)
