"""PPO and evolution strategies: gradients, results on any number of ranks, checkpoints and
refusals.
"""

import json
import subprocess
import sys

import gymnasium
import numpy as np
import pytest

import hpcai
from hpcai import nn, rl
from hpcai.checkpoint import format
from hpcai.comm import threads
from hpcai.errors import CheckpointError, NonFiniteError, UsageError
from hpcai.tools.report import cli as report
from hpcai.tools.rl import networks, policy_gradient

ALGORITHMS = {
    "ppo": lambda envs, iterations=3, **more: rl.ppo(
        envs, 80 * iterations, rollout=16, batch=32, epochs=2, **more
    ),
    "overlap": lambda envs, **more: rl.ppo(
        envs, 240, rollout=16, batch=32, epochs=2, overlap=True, micro_batches=3, **more
    ),
    "evolution": lambda envs, iterations=3, **more: rl.evolution_strategies(
        envs, 60 * iterations, population=6, **more
    ),
}


def train(algorithm, ranks=1, name="Pendulum-v1", **more):
    agents = threads.run(
        ranks, lambda comm: ALGORITHMS[algorithm](envs(name, comm), quiet=True, **more)
    )
    assert all(same(agent, agents[0]) for agent in agents)
    return agents[0]


def envs(name="Pendulum-v1", comm=None):
    return rl.Environments(name, 5, comm or threads.alone(), max_episode_steps=10)


def same(agent, other):
    return agent.flat.tobytes() == other.flat.tobytes() and agent.history == other.history


@pytest.mark.parametrize("name", ["CartPole-v1", "Pendulum-v1", "Blackjack-v1"])
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_results_have_the_same_bits_on_any_number_of_ranks(algorithm, name):
    alone = train(algorithm, 1, name)
    assert all(same(train(algorithm, ranks, name), alone) for ranks in (2, 3, 4))
    assert not same(train(algorithm, 1, name, seed=1), alone)


@pytest.mark.mpi
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_processes_give_the_result_of_one_rank(comm, algorithm):
    if comm.size <= 5:
        assert same(
            ALGORITHMS[algorithm](envs(comm=comm), quiet=True),
            ALGORITHMS[algorithm](envs(), quiet=True),
        )


@pytest.mark.parametrize("name", ["CartPole-v1", "Pendulum-v1"])
def test_the_gradient_is_that_of_the_loss(name):
    """Against central differences of the loss, written out in f64 for linear networks."""
    environments = envs(name)
    rng = np.random.default_rng(0)
    n = 50
    agent = rl.Agent(
        environments.single_observation_space, environments.single_action_space, (), (), 0
    )
    arrays = {
        key: view
        for key, view in agent.parameters.items()
        if not key.startswith(("observations", "returns"))
    }
    for view in arrays.values():
        view[...] = rng.normal(0, 0.3, view.shape)
    discrete = "log_std" not in arrays
    x = rng.normal(size=(n, agent.width))
    actions = rng.integers(2, size=(n, 1)) if discrete else rng.normal(size=(n, 1))
    old = rng.normal(-0.7, 0.3, n)
    advantages = rng.normal(size=n)
    returns = rng.normal(size=n)

    def loss(p):
        y = x @ p["policy.linear1.weight"] + p["policy.linear1.bias"]
        if discrete:
            logs = y - np.log(np.exp(y).sum(1, keepdims=True))
            chosen = logs[np.arange(n), actions[:, 0]]
            entropy = -(np.exp(logs) * logs).sum(1)
        else:
            chosen = (-(((actions - y) / np.exp(p["log_std"])) ** 2) / 2 - p["log_std"])[:, 0]
            entropy = p["log_std"]
        ratio = np.exp(chosen - old)
        values = (x @ p["value.linear1.weight"] + p["value.linear1.bias"])[:, 0]
        assert 5 < (abs(ratio - 1) > 0.2).sum() < n - 5
        surrogate = np.minimum(ratio * advantages, ratio.clip(0.8, 1.2) * advantages)
        return np.mean(-surrogate - 0.1 * entropy + (values - returns) ** 2 / 2)

    settings = policy_gradient.PpoSettings(
        1,
        n,
        1,
        1.0,
        1.0,
        1.0,
        clip=0.2,
        entropy=0.1,
        max_grad_norm=0,
        action_std=1,
        micro_batches=3,
        overlap=False,
    )
    samples = policy_gradient.PpoSamples._make(
        array.astype(np.float32) for array in (x, actions, old, advantages, returns)
    )
    grads = policy_gradient._Gradients(agent, environments, settings).compute(samples, np.arange(n))
    for slot in (slot for slot in agent.layout.slots if slot.name in arrays):
        for i in range(slot.stop - slot.start):
            step = 1e-6 * (np.arange(slot.stop - slot.start) == i).reshape(slot.shape)
            plus, minus = (
                loss(arrays | {slot.name: arrays[slot.name] + sign * step}) for sign in (1, -1)
            )
            assert grads[slot.start + i] == pytest.approx((plus - minus) / 2e-6, abs=1e-5), (
                slot.name
            )


def test_acting_and_training_compute_the_same_outputs():
    network = networks.network("value", (8, 5), (3,), 1, 0)
    x = np.random.default_rng(0).standard_normal((9, 3), np.float32)
    acting, training = (
        network.bind(network.initial, grads)[0](x)
        for grads in (None, np.zeros_like(network.initial))
    )
    np.testing.assert_allclose(acting, training, atol=1e-6)


def mean_return(name, agent):
    env = gymnasium.make(name)
    total = 0.0
    for seed in range(10):
        observation = env.reset(seed=seed)[0]
        done = False
        while not done:
            observation, reward, *ends, _ = env.step(agent.act(observation))
            total = total + reward
            done = any(ends)
    return total / 10


@pytest.mark.parametrize(
    ("learn", "name", "steps", "settings", "least"),
    [
        (rl.ppo, "CartPole-v1", 20_000, {}, 400),
        (rl.ppo, "Pendulum-v1", 20_000, {"gamma": 0.9, "lr": 1e-3}, -300),
        (rl.evolution_strategies, "CartPole-v1", 100_000, {}, 400),
    ],
)
def test_a_task_is_learnt(learn, name, steps, settings, least):
    assert (
        mean_return(
            name, learn(rl.Environments(name, 8, threads.alone()), steps, quiet=True, **settings)
        )
        > least
    )


@pytest.mark.parametrize("algorithm", ["ppo", "evolution"])
def test_a_module_trains_as_the_same_layers_do(algorithm, tmp_path):
    torch = pytest.importorskip("torch")

    def modules():
        """Return modules with the initial values of hpcai's default networks."""
        for role in ("policy", "value")[: 1 + (algorithm == "ppo")]:
            first = torch.nn.Linear(3, 8)
            last = torch.nn.Linear(8, 1)
            for layer, name in ((first, "linear1"), (last, "linear2")):
                layer.weight.data = torch.tensor(initial[f"{role}.{name}.weight"].T)
                layer.bias.data = torch.tensor(initial[f"{role}.{name}.bias"])
            yield role, torch.nn.Sequential(first, torch.nn.ReLU(), torch.nn.Dropout(0.5), last)

    widths = {"policy": (8,), "value": (8,)} if algorithm == "ppo" else {"policy": (8,)}
    initial = train(algorithm, iterations=0, **widths).parameters
    given = dict(modules())
    agent = train(algorithm, run_dir=tmp_path, **given)
    assert np.array_equal(
        given["policy"][3].weight.detach().numpy(), agent.parameters["policy.3.weight"]
    )
    assert not np.allclose(agent.parameters["policy.0.weight"], initial["policy.linear1.weight"].T)
    assert same(rl.load(tmp_path, envs(), **dict(modules())), agent)
    assert same(
        threads.run(
            2, lambda comm: ALGORITHMS[algorithm](envs(comm=comm), quiet=True, **dict(modules()))
        )[0],
        agent,
    )
    if algorithm == "ppo":
        expected = train(algorithm, **widths).parameters["policy.linear1.weight"]
        np.testing.assert_allclose(agent.parameters["policy.0.weight"].T, expected, atol=1e-4)


def test_evolution_resumes_to_the_same_bits_on_other_ranks(tmp_path):
    train("evolution", 2, iterations=2, run_dir=tmp_path)
    assert same(
        train("evolution", 3, iterations=4, run_dir=tmp_path, resume="auto"),
        train("evolution", iterations=4),
    )


def test_ppo_resumes_with_all_its_state(tmp_path, monkeypatch):
    """An uninterrupted run gives the same bits if it too begins new episodes after two iterations."""
    train("ppo", 2, iterations=2, run_dir=tmp_path)
    resumed = train("ppo", 3, iterations=4, run_dir=tmp_path, resume="auto")
    iterations = policy_gradient._iterations

    def restarting(*arguments):
        while True:
            reports = iterations(*arguments)
            yield next(reports)
            yield next(reports)

    monkeypatch.setattr(policy_gradient, "_iterations", restarting)
    assert same(train("ppo", iterations=4), resumed)


@pytest.mark.slow
def test_a_policy_acts_without_mpi(tmp_path):
    train("ppo", policy=(7, 5), run_dir=tmp_path)
    program = (
        "import gymnasium, sys; from hpcai import rl; env = gymnasium.make('Pendulum-v1'); "
        "rl.load(sys.argv[1], env).act(env.reset()[0]); assert 'mpi4py' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True)


@pytest.mark.smoke
@pytest.mark.parametrize("algorithm", ["ppo", "evolution"])
def test_a_checkpoint_acts_as_its_agent(algorithm, tmp_path):
    agent = train(algorithm, policy=(7, 5), run_dir=tmp_path)
    env = gymnasium.make("Pendulum-v1")
    loaded = rl.load(tmp_path, env)
    observations = envs().reset(seed=0)[0]
    assert same(loaded, agent)
    assert loaded.act(observations) in envs().action_space
    assert loaded.act(observations[0]) in env.action_space
    assert np.array_equal(
        hpcai.load(tmp_path).parameters["policy.linear2.weight"],
        agent.parameters["policy.linear2.weight"],
    )
    with pytest.raises(UsageError, match=r"expected an observation of shape \(3,\)"):
        loaded.act(np.zeros(6))
    with pytest.raises(CheckpointError, match="give the networks and spaces of its run"):
        rl.load(tmp_path, gymnasium.make("CartPole-v1"))


def test_resume_skips_a_damaged_checkpoint_and_refuses_another_run(tmp_path, capsys):
    first = train("ppo", run_dir=tmp_path, checkpoint_every=1)
    assert [path.name[-1] for path in sorted(tmp_path.glob("checkpoints/step-*"))] == ["2", "3"]
    shard = next(tmp_path.glob("checkpoints/step-*3/shard*"))
    shard.write_bytes(shard.read_bytes()[:-4] + b"junk")
    assert train("ppo", run_dir=tmp_path, resume="auto").history[:2] == first.history[:2]
    assert "it is skipped" in capsys.readouterr().err
    assert rl.load(tmp_path, envs()).iterations == 3
    for algorithm, more, message in (
        ("evolution", {}, "algorithm"),
        ("ppo", {"seed": 1}, "seed"),
        ("ppo", {"policy": (3,)}, "parameter"),
    ):
        with pytest.raises(CheckpointError, match=f"expected a checkpoint with the {message}"):
            train(algorithm, run_dir=tmp_path, resume="auto", **more)
    train("ppo", iterations=1, run_dir=tmp_path)
    assert rl.load(tmp_path, envs()).iterations == 1
    assert rl.load(tmp_path / "previous-1", envs()).iterations == 3


@pytest.mark.parametrize("algorithm", ["ppo", "evolution"])
def test_the_metrics_are_the_history(algorithm, tmp_path, capsys):
    train(
        algorithm, 2, iterations=2, run_dir=tmp_path, seed=np.uint64(3), lr=lambda iteration: 0.01
    )
    more = {
        "iterations": 4,
        "run_dir": tmp_path,
        "resume": "auto",
        "seed": 3,
        "lr": np.float32(0.01),
    }
    history = threads.run(3, lambda comm: ALGORITHMS[algorithm](envs(comm=comm), **more))[0].history
    records = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert len(history) == 4
    for record, own in zip(records, history, strict=True):
        assert (record["step"], record["env_steps"]) == (own["iteration"], own["steps"])
        assert all(
            record.get(name) == own.get(name) for name in ("return", "episodes", "kl", "value_loss")
        )
    assert json.loads((tmp_path / "summary.json").read_text())["options"]["seed"] == 3
    episodes = [own["episodes"] for own in history]
    mean = np.average([own["return"] for own in history], weights=episodes)
    assert (
        capsys.readouterr().out
        == f"step {history[-1]['steps']}: mean return {mean:.4g} of {sum(episodes)} episodes\n"
    )
    assert report.main([str(tmp_path)]) == 0
    assert "env_steps" in (tmp_path / "report.html").read_text()


def test_a_run_without_steps_to_make_has_a_checkpoint_and_changes_nothing(tmp_path):
    untrained = train("ppo", 2, iterations=0, run_dir=tmp_path)
    assert same(rl.load(tmp_path, envs()), untrained)
    trained = train("ppo", 2, run_dir=tmp_path, resume="auto")
    assert same(trained, train("ppo"))
    assert same(train("ppo", 2, iterations=1, run_dir=tmp_path, resume="auto"), trained)
    assert same(rl.load(tmp_path, envs()), trained)


def test_one_rank_writes_and_reads_the_checkpoint_of_several_nodes(tmp_path, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    train("evolution", 4, iterations=2, run_dir=tmp_path)
    assert len(list(tmp_path.glob("checkpoints/step-*/shard*"))) == 1
    read = []
    content = format.content
    monkeypatch.setattr(
        format, "content", lambda reader: read.append(reader.step) or content(reader)
    )
    assert same(train("evolution", 4, run_dir=tmp_path, resume="auto"), train("evolution"))
    assert read == [2]


def test_a_network_with_other_activations_is_not_taken_for_the_default(tmp_path):
    train(
        "evolution",
        policy=[nn.linear("linear1", 3, 4), nn.gelu(), nn.linear("linear2", 4, 1)],
        run_dir=tmp_path,
    )
    with pytest.raises(CheckpointError, match="got the policy: linear, gelu, linear"):
        rl.load(tmp_path, envs())


def test_predictions_point_to_the_right_function(tmp_path):
    train("ppo", iterations=1, run_dir=tmp_path)
    with pytest.raises(CheckpointError, match="use hpcai.rl.load"):
        hpcai.predictions(tmp_path, np.zeros((1, 3)), comm=threads.alone())


def test_environments_in_training_cannot_be_stepped():
    environments = envs()
    with pytest.raises(UsageError, match="in training"):
        ALGORITHMS["ppo"](environments, after_iteration=lambda agent: environments.reset())
    environments.reset()


def test_one_rank_can_stop_all():
    def program(comm):
        return ALGORITHMS["ppo"](
            envs(comm=comm),
            quiet=True,
            after_iteration=lambda agent: comm.rank == 1 and agent.iterations == 2,
        )

    assert [agent.steps for agent in threads.run(2, program)] == [160, 160]


def test_layers_take_observations_in_their_shape():
    def image(**more):
        space = gymnasium.spaces.Box(-9, 9, (2, 2, 1))
        return gymnasium.wrappers.TransformObservation(
            gymnasium.make("CartPole-v1"), lambda x: x.reshape(2, 2, 1), space
        )

    policy = [nn.conv2d("conv", 1, 3), nn.relu(), nn.flatten(), nn.linear("out", outputs=2)]
    assert train("ppo", name=image, policy=policy).act(np.zeros((7, 2, 2, 1))).shape == (7,)


def test_dropped_episodes_do_not_move_evolution():
    class Dropping(gymnasium.Wrapper):
        def step(self, action):
            return *self.env.step(action)[:3], True, {"dropped": "why"}

    def make(**more):
        return Dropping(gymnasium.make("Pendulum-v1"))

    agent = train("evolution", name=make, iterations=1)
    assert {(record["episodes"], record["dropped"]) for record in agent.history} == {(0, 6)}
    assert np.array_equal(agent.flat, train("evolution", iterations=0).flat)


@pytest.mark.parametrize(
    ("more", "error", "message"),
    [
        ({"gamma": 1.5}, UsageError, "gamma: expected a number from 0 to 1, got 1.5"),
        ({"gamma": "0.9"}, UsageError, "gamma: expected a number"),
        ({"gama": 0.9}, UsageError, "no option gama .is gamma meant"),
        ({"lr": lambda iteration: -1}, UsageError, "lr: expected in iteration 0 a number from 0"),
        ({"lr": 1e30}, NonFiniteError, "in iteration 1; lower lr"),
        ({"policy": "mlp"}, UsageError, "policy: expected hidden widths"),
        (
            {"policy": [nn.linear("a", 3, 2)]},
            UsageError,
            r"to \(2, 1\) for 2 observations, got outputs of shape \(2, 2\)",
        ),
        ({"value": [nn.linear("a", 4, 1)]}, UsageError, "value: expected a network from"),
        ({"resume": "auto"}, UsageError, "run_dir: expected the folder"),
        ({"resume": True}, UsageError, "resume: expected 'never' or 'auto'"),
        ({"elastic": "shrink"}, UsageError, "elastic: "),
        ({"rollout": 10**12}, UsageError, "a rollout needs"),
        ({"run_dir": "/dev/null/run"}, UsageError, "cannot be written"),
        (lambda rank: {"seed": rank}, UsageError, "seed: expected the same on all ranks"),
        (lambda rank: {"batch": 2 - rank}, UsageError, "batch: expected an integer from 2"),
    ],
)
def test_misuse_is_an_error_on_all_ranks(more, error, message):
    def program(comm):
        with pytest.raises(error, match=message):
            rl.ppo(
                envs(comm=comm),
                100,
                **{"rollout": 8} | (more(comm.rank) if callable(more) else more),
            )

    threads.run(2, program)
