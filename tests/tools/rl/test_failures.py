"""Training and loading with wrong arguments, rewards that are not finite, and checkpoints that
cannot be written or read.
"""

import gymnasium
import numpy as np
import pytest
from gymnasium.spaces import Dict, MultiBinary, MultiDiscrete

from hpcai import Embeddings, optim, rl
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.errors import CheckpointError, NonFiniteError, UsageError
from tests.support.checkpoint.listing import list_checkpoints
from tests.support.rl.state import PAIR, Anything, train

SPACES = (PAIR, PAIR)


def test_wrong_arguments_of_training_are_named():
    with pytest.raises(UsageError, match=r"expected hpcai\.rl\.Environments"):
        rl.ppo(Anything(SPACES), 8)
    with pytest.raises(
        UsageError, match="after_iteration: expected a function of the agent, got 3"
    ):
        train("ppo", SPACES, after_iteration=3)
    for widths in ([0], [8.0], ["8"]):
        with pytest.raises(UsageError, match="policy"):
            train("ppo", SPACES, policy=widths)
    envs = rl.Environments(lambda: Anything(SPACES), 1, threads.alone())
    with pytest.raises(
        UsageError, match="population: expected an even number from 2 to 1,048,576, got 3"
    ):
        rl.evolution_strategies(envs, 1, population=3)


def test_spaces_without_a_network_name_the_wrapper_that_converts_them():
    with pytest.raises(UsageError, match=r"got MultiBinary\(2\).*FlattenObservation"):
        train("ppo", (MultiBinary(2), PAIR))
    with pytest.raises(UsageError, match=r"got MultiDiscrete.*TransformAction"):
        train("ppo", (PAIR, MultiDiscrete([2, 2])))


def test_an_observation_needs_all_its_parts():
    agent = train("ppo", (Dict(a=PAIR, b=PAIR), PAIR))
    for observation in ({"a": np.zeros(2)}, np.zeros(4), None):
        with pytest.raises(UsageError, match="expected an observation with the parts"):
            agent.act(observation)


def test_an_agent_shows_its_parameters_and_steps():
    """The layers of 2 -> 3 -> 2 have 9 + 8 parameters.

    PPO adds 3 of the value network and 2 of log_std.
    """
    spaces = (PAIR, gymnasium.spaces.Discrete(2))
    agent = train("evolution", spaces, policy=[3])
    assert repr(agent) == "Agent(17 parameters, 8 steps)"
    agent = train("ppo", SPACES, policy=[3], value=[])
    assert repr(agent) == "Agent(22 parameters, 8 steps)"


def test_evolution_stops_on_all_ranks_at_a_reward_that_is_not_finite():
    def program(comm):
        reward = np.nan if comm.rank else 1.0
        envs = rl.Environments(
            lambda: gymnasium.wrappers.TransformReward(Anything(SPACES), lambda _: reward), 2, comm
        )
        with pytest.raises(NonFiniteError, match="NaN or infinity after step 0"):
            rl.evolution_strategies(envs, 8, population=4, quiet=True)

    threads.run(2, program)


def test_more_pieces_than_samples_give_the_gradient_of_one_piece():
    whole = train("ppo", SPACES, micro_batches=1)
    pieces = train("ppo", SPACES, micro_batches=32)
    np.testing.assert_allclose(pieces.flat, whole.flat, atol=3e-5)  # a tenth of one step of Adam


def no_space(*arguments):
    raise OSError(28, "No space left on device")


def test_a_folder_that_takes_no_checkpoints_is_refused_before_the_first_iteration(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(LocalStore, "probe", no_space)
    seen = []
    with pytest.raises(CheckpointError, match=r"checkpoints cannot be written to .*No space"):
        train("ppo", SPACES, run_dir=tmp_path, after_iteration=seen.append)
    assert not seen


def test_a_full_disk_does_not_stop_training_and_keeps_the_last_checkpoint(tmp_path, monkeypatch):
    seen = []

    def write(store, name, *arguments):
        return (write_file if name == "step-000000001" else no_space)(store, name, *arguments)

    write_file = LocalStore.write
    monkeypatch.setattr(LocalStore, "write", write)

    with pytest.raises(CheckpointError, match="No space"):
        train(
            "ppo",
            SPACES,
            3,
            run_dir=tmp_path,
            checkpoint_every=1,
            after_iteration=lambda agent: seen.append(agent.iterations),
        )
    assert seen == [1, 2, 3]
    assert rl.load(tmp_path, Anything(SPACES)).iterations == 1


def test_a_run_whose_checkpoints_are_all_damaged_does_not_start_afresh(tmp_path):
    train("ppo", SPACES, 2, run_dir=tmp_path, checkpoint_every=1)
    for path in list_checkpoints(tmp_path / "checkpoints"):
        shard = path / "shard-00000-of-00001.safetensors"
        shard.write_bytes(shard.read_bytes()[:-1] + b"\x55")
    with pytest.raises(CheckpointError, match="differs from its checksum"):
        train("ppo", SPACES, 3, run_dir=tmp_path, resume="auto")


def test_loading_needs_an_environment_and_the_checkpoint_of_an_agent(tmp_path):
    Embeddings({"user": (2, 2)}, optim.sgd(), comm=threads.alone()).save(tmp_path)
    with pytest.raises(UsageError, match="env: expected a gymnasium environment, got str"):
        rl.load(tmp_path, "CartPole-v1")
    with pytest.raises(CheckpointError, match="got tables of hpcai.Embeddings"):
        rl.load(tmp_path, Anything(SPACES))
