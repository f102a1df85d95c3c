"""The law of untrained state: each kind is equal on all ranks, is saved and restored, and is
guarded like parameters.
"""

import itertools
import os
import random

import numpy as np
import pytest

from hpcai.train.planning import resolve
from hpcai.train.settings import TrainingSettings
from tests.support.train import planned

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.mpi

import hpcai.torch  # noqa: E402
from hpcai.comm import threads  # noqa: E402
from hpcai.errors import SilentCorruption, UsageError  # noqa: E402
from hpcai.tools.export import cli as export  # noqa: E402
from hpcai.train import (  # noqa: E402
    loop,
    step,
)
from hpcai.train.optional import guard  # noqa: E402
from hpcai.train.options import own_name, parser  # noqa: E402
from tests.support.train.planned import new_replica  # noqa: E402

X = np.random.default_rng(1).normal(size=(96, 4)).astype(np.float32)
DATA = X, X[:, :3].argmax(1), X, X[:, :3].argmax(1)

CONSTANT = ["frozen", "persistent", "transient", "integers", "mask", "narrow", "expanded"]
WRITTEN = ["calls", "rebound", "through_data", "late"]


class Stateful(torch.nn.Module):
    """A module with every kind of untrained state, all of it drawn from the seed."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.frozen = torch.nn.Parameter(torch.randn(4, 8), requires_grad=False)
        self.register_buffer("persistent", torch.randn(8))
        self.register_buffer("transient", torch.randn(8), persistent=False)
        self.register_buffer("integers", torch.randperm(8))
        self.register_buffer("mask", torch.rand(8) < 0.7)
        self.register_buffer("narrow", torch.randn(8).bfloat16())
        self.register_buffer("expanded", torch.randn(1).expand(8))
        self.register_buffer("adjacency", (torch.eye(8) * torch.rand(8)).to_sparse())
        self.register_buffer("unset", None)
        self.register_buffer("calls", torch.tensor(0))
        self.register_buffer("rebound", torch.randn(8))
        self.register_buffer("through_data", torch.randn(8))
        self.register_buffer("late", torch.zeros(1))
        self.extra = {"gain": float(torch.rand(())) + 0.5}
        self.head = torch.nn.Linear(8, 3)

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state

    def forward(self, x):
        h = (
            x @ self.frozen + self.persistent * self.transient + self.narrow.float() + self.expanded
        )[:, self.integers]
        h = (h + torch.sparse.mm(self.adjacency, h.T).T) * self.mask * self.extra["gain"]
        y = self.head(torch.tanh(h - self.rebound + self.through_data + 0.01 * self.calls))
        if self.training and len(x):
            self.calls += 1
            self.rebound = 0.9 * self.rebound + 0.1 * h.mean(0)
            self.through_data.data.mul_(0.9).add_(0.01 * h[0])
            if self.calls == 3:
                self.late += x[0, 0]
        return y


def built_like(net, seed):
    """Return a module from another seed with the non-persistent buffer of `net`, which only a
    resume restores.
    """
    other = Stateful(seed)
    other.transient.copy_(net.transient)
    return other


def state_of(net):
    tensors = {name: getattr(net, name).double().tolist() for name in (*CONSTANT, *WRITTEN)}
    return tensors | {"adjacency": net.adjacency.to_dense().tolist(), "extra": net.extra}


def constants_of(net):
    return {name: value for name, value in state_of(net).items() if name not in WRITTEN}


@pytest.fixture
def fit(comm, tmp_path):
    torch.set_num_threads(1)
    root = comm.on_root(lambda: str(tmp_path))

    def run(model, folder="run", comm=comm, data=DATA, **options):
        usual = {"steps": 8, "batch": 24, "lr": 0.05, "auto_options": ()}
        return hpcai.fit(model, data, comm, run_dir=f"{root}/{folder}", **usual | options)

    run.root = root
    return run


@pytest.fixture
def three(comm):
    if comm.size < 3:
        pytest.skip("a majority needs three ranks")


def before_step(monkeypatch, number, action):
    """Call action(run) before the step of this number, from 1."""
    original = loop._step

    def patched(run):
        if run.progress.step + 1 == number:
            action(run)
        original(run)

    monkeypatch.setattr(loop, "_step", patched)


@pytest.mark.parametrize("options", [{}, {"zero": 1}, {"strategy": "local:2"}], ids=str)
def test_all_ranks_train_the_model_of_rank_0(comm, fit, options):
    net = Stateful(comm.rank)
    trained = fit(net, **options)
    assert constants_of(net) == constants_of(Stateful(0))
    assert comm.allgather_object(state_of(net)) == [state_of(net)] * comm.size
    assert int(net.calls) == 8
    np.testing.assert_array_equal(trained.scores(X), fit(Stateful(0), "alike", **options).scores(X))


def test_written_buffers_are_those_of_rank_0_before_each_step(comm, fit, monkeypatch):
    net = Stateful(comm.rank)
    seen = []
    before_step(monkeypatch, 3, lambda run: seen.extend(comm.allgather_object(state_of(net))))
    fit(net)
    assert seen == [seen[0]] * comm.size


def test_a_checkpoint_brings_the_state_to_a_new_module_and_other_ranks(comm, fit):
    whole = Stateful(0)
    first = Stateful(0)
    resumed = Stateful(50 + comm.rank)
    expected = fit(whole, "whole")
    fit(first, steps=4)
    continued = fit(resumed, resume="auto")
    assert state_of(resumed) == state_of(whole)
    np.testing.assert_array_equal(continued.scores(X), expected.scores(X))

    def alone():
        net = Stateful(99)
        fit(net, comm=threads.alone(), resume="auto", steps=9)
        return constants_of(net), int(net.calls)

    assert comm.on_root(alone) == (constants_of(whole), 9)

    tuned = built_like(whole, 70 + comm.rank)
    fit(tuned, "tuned", weights=f"{fit.root}/whole", steps=1)
    assert (constants_of(tuned), int(tuned.calls)) == (constants_of(whole), 9)


def test_results_bring_the_state_along(comm, fit, tmp_path):
    seeds = itertools.count(10 * comm.rank)
    built = []

    def build():
        built.append(Stateful(next(seeds)))
        return built[-1]

    trained = fit(build, keep_best="test_loss")
    (net,) = [module for module in built if int(module.calls)]
    hpcai.torch.load(net, trained.parameters)
    np.testing.assert_allclose(trained.scores(X), net.eval()(torch.tensor(X)).detach(), atol=1e-6)
    assert set(trained.parameters) == {"module.head.weight", "module.head.bias"}

    trained.save(tmp_path / "own.npz")
    for form in ("checkpoint", "torch-state-dict"):
        export._export([trained.checkpoint, "--to", form, "--output", f"{tmp_path}/{form}.out"])
    exported = {
        name: tensor.numpy()
        for name, tensor in torch.load(tmp_path / "torch-state-dict.out").items()
    }
    copied = hpcai.load(tmp_path / "checkpoint.out").parameters
    for parameters in (trained.parameters, dict(np.load(tmp_path / "own.npz")), exported, copied):
        fresh = built_like(net, 777)
        hpcai.torch.load(fresh, parameters)
        assert state_of(fresh) == state_of(net)
    best = built_like(net, 778)
    hpcai.torch.load(best, hpcai.load(trained.best["checkpoint"]).parameters)
    assert (constants_of(best), int(best.calls)) == (constants_of(net), trained.best["step"])


def test_state_that_a_checkpoint_lacks_or_has_in_excess_is_named(comm, fit, capfd):
    def module(**buffers):
        net = torch.nn.Linear(4, 3)
        for name, size in buffers.items():
            net.register_buffer(name, torch.rand(size))
        return net

    fit(module(dropped=2, resized=2), steps=1)
    with pytest.raises(hpcai.errors.CheckpointError, match="module.added.* got .*module.dropped"):
        fit(module(added=2, resized=2), "renamed", weights=f"{fit.root}/run", steps=1)
    tuned = module(resized=3)
    fit(tuned, "tuned", weights=f"{fit.root}/run", steps=1)
    warnings = comm.on_root(lambda: capfd.readouterr().err)
    assert "match the model in module.dropped, module.resized" in warnings.replace("'", "")
    assert tuned.resized.shape == (3,)


def test_a_loss_with_state_is_resumed_but_not_taken_with_weights(comm, fit):
    class Scaled(torch.nn.Module):
        def __init__(self, scale):
            super().__init__()
            self.register_buffer("scale", torch.tensor(float(scale)))

        def forward(self, y, target):
            return self.scale * torch.nn.functional.cross_entropy(y, target)

    losses = [Scaled(first + comm.rank) for first in (2, 20, 200)]
    options = [
        {"steps": 1},
        {"steps": 2, "resume": "auto"},
        {"steps": 1, "folder": "tuned", "weights": f"{fit.root}/run"},
    ]
    for loss, chosen in zip(losses, options, strict=True):
        fit(hpcai.torch.model(torch.nn.Linear(4, 3), loss), **chosen)
    assert [float(loss.scale) for loss in losses] == [2, 2, 200]


def test_extra_state_that_cannot_be_stored_is_named():
    net = Stateful(0)
    net.extra = {"function": lambda: None}
    with pytest.warns(UserWarning, match="extra state of module has objects"):
        assert not any(
            "extra" in name for name in hpcai.torch.fit.module_state.access({"module": net}).names()
        )


def test_a_recovery_undoes_a_step_and_gives_newcomers_the_state(comm):
    built = []

    def build():
        built.append(Stateful(100 * comm.rank + len(built)))
        return built[-1]

    values = {
        "model": own_name.as_option(build, "model"),
        "data": own_name.as_option(DATA, "data"),
        "batch": 24,
    }
    plan, dataset = resolve.draft(
        TrainingSettings.of(parser.from_values(values).replace(**values), comm.size), comm
    )
    options = plan
    old = new_replica(options, dataset, comm)
    net = built[-1]
    x = X[comm.rank :: comm.size]
    target = DATA[1][comm.rank :: comm.size]
    step.train_step(old, x, target, len(X), 0, 0.1)
    expected = state_of(net)
    old.undo.save(1, old.persistent())
    step.decide_step(old, x, target, len(X), 1)
    old.undo.restore(1, old.persistent())
    joins = comm.rank == comm.size - 1 > 0
    planned.rebuild_replica(
        options,
        dataset,
        comm,
        None if joins else old,
        set(range(comm.size)),
        old.decided,
        joined=True,
    )
    assert built[-1] is not net
    assert state_of(built[-1]) == expected


@pytest.mark.parametrize("every", [1, 5])
def test_the_guard_takes_no_write_for_damage(comm, fit, three, every):
    guarded = Stateful(comm.rank)
    plain = Stateful(comm.rank)
    trained = fit(guarded, guard=True, guard_every=every)
    assert trained.summary["guard"]["corruptions"] == []
    np.testing.assert_allclose(trained.scores(X), fit(plain, "plain").scores(X), atol=1e-4)
    assert int(guarded.calls) == 8


def flip(tensor):
    tensor.data.as_strided((1,), (1,)).view(torch.uint8)[0] ^= 1


@pytest.mark.parametrize(
    "name, rank", list(zip([*CONSTANT, *WRITTEN[:3]], itertools.cycle([0, 2])))
)
def test_the_guard_names_the_rank_and_the_value_of_a_flipped_bit(
    comm, fit, three, monkeypatch, name, rank
):
    net = Stateful(comm.rank)
    before_step(monkeypatch, 2, lambda run: comm.rank == rank and flip(getattr(net, name)))
    with pytest.raises(SilentCorruption, match=rf"bits of module\.{name} have changed") as raised:
        fit(net, guard=True, guard_every=3, checkpoint_steps=0)
    assert (raised.value.ranks, raised.value.certain) == ((rank,), True)


def test_a_dropped_rank_gets_the_state_of_the_others(comm, fit, three, monkeypatch):
    net = Stateful(comm.rank)
    before_step(monkeypatch, 2, lambda run: comm.rank == 0 and flip(net.frozen))
    trained = fit(net, guard=True, guard_every=1, guard_action="drop")
    assert [record["ranks"] for record in trained.summary["guard"]["corruptions"]] == [[0]]
    assert (constants_of(net), int(net.calls)) == (constants_of(Stateful(0)), 8)


def test_a_rank_with_wrong_samples_does_not_spoil_written_buffers(comm, fit, three, monkeypatch):
    net = Stateful(comm.rank)
    load_batch = loop.load_batch

    def spoiled(*arguments):
        x, target, samples = load_batch(*arguments)
        return x * np.float32(np.nan if comm.rank == 0 else 1), target, samples

    monkeypatch.setattr(loop, "load_batch", spoiled)
    net.register_forward_hook(lambda module, x, y: module.extra.update(wrong=bool(y.isnan().any())))
    trained = fit(net, robust="median", steps=12)
    assert net.rebound.isfinite().all()
    assert trained.history[-1]["test_loss"] < trained.history[0]["test_loss"]


class Skips(torch.nn.Linear):
    """Doubles its outputs if `coin` says so."""

    def __init__(self, coin):
        super().__init__(4, 3)
        self.coin = coin

    def forward(self, x):
        return super().forward(x) * (2 if self.training and self.coin() else 1)


OWN = {
    "python": lambda: random.Random(0).random,
    "numpy": lambda: np.random.default_rng(0).random,
    "legacy numpy": lambda: np.random.RandomState(0).random,
    "torch": lambda: lambda generator=torch.Generator(): torch.rand((), generator=generator),  # noqa: B008
    "new python": lambda: lambda: random.Random().random(),
    "new numpy": lambda: lambda: np.random.default_rng().random(),
    "system": lambda: lambda: os.urandom(1),
}


def test_the_guard_replays_global_generators(comm, fit, three):
    def coin():
        return (random.random() + np.random.random() + float(torch.rand(()))) % 1 < 0.3  # noqa: NPY002

    trained = fit(Skips(coin), guard=True, guard_every=1)
    assert trained.summary["guard"] == {"checked_steps": 8, "corruptions": []}


def once(comm, draw):
    """Return a coin that draws in each call, and wins once, on rank 1: the rarest of events."""
    calls = itertools.count()
    return lambda: (draw(), comm.rank == 1 and next(calls) == 5)[1]


@pytest.mark.parametrize("kind", OWN)
def test_a_rare_draw_from_another_generator_is_no_corruption(comm, fit, three, monkeypatch, kind):
    monkeypatch.setattr(guard, "REPETITIONS", 2)
    with pytest.raises(UsageError, match="in step 3; the model or the data draw random numbers"):
        fit(Skips(once(comm, OWN[kind]())), guard=True, guard_every=1)


def test_without_random_numbers_one_wrong_gradient_names_its_rank(comm, fit, three):
    with pytest.raises(SilentCorruption) as raised:
        fit(Skips(once(comm, random.random)), guard=True, guard_every=1)
    assert raised.value.ranks == (1,)


@pytest.mark.parametrize(
    "wins",
    [lambda call, rank: call > 4, lambda call, rank: call % 7 == 5 and rank < 2],
    ids=["all", "two"],
)
def test_a_counter_outside_the_buffers_is_no_corruption(comm, fit, three, wins):
    calls = itertools.count()
    with pytest.raises(UsageError, match="keep other state than buffers"):
        fit(Skips(lambda: wins(next(calls), comm.rank)), guard=True, guard_every=1)


def test_extra_state_that_cannot_be_set_is_named():
    class ReadOnly(torch.nn.Linear):
        def get_extra_state(self):
            return 1

    with pytest.warns(UserWarning, match="extra state of module has no set_extra_state"):
        assert not hpcai.torch.fit.module_state.access({"module": ReadOnly(2, 2)}).names()


def test_a_buffer_takes_the_shape_of_its_stored_value():
    grown = torch.nn.Linear(2, 2)
    new = torch.nn.Linear(2, 2)
    grown.register_buffer("queue", torch.arange(5.0))
    new.register_buffer("queue", torch.zeros(2))
    source, target = (hpcai.torch.fit.module_state.access({"module": net}) for net in (grown, new))
    target.write(source.read(source.names()))
    assert new.queue.tolist() == [0, 1, 2, 3, 4]
