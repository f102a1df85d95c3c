"""Untrained state without PyTorch: constants under --guard, statistics under --robust, and state
that hpcai cannot reach.
"""

from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from bench.training.guard import train
from hpcai.checkpoint import bundle, finding, weights
from hpcai.errors import CheckpointError, SilentCorruption, UsageError
from hpcai.nn.layers import Layer
from hpcai.nn.untrained import SERIALIZED, StateAccess
from hpcai.optim import Optimizer
from hpcai.parallel.mesh import Sizes
from hpcai.reduce.verify import Fault
from hpcai.train import loop
from hpcai.train.optional import guard
from hpcai.train.options import parser, remarks
from hpcai.train.options.options import Options
from hpcai.train.settings import TrainingSettings
from hpcai.train.state.untrained import UntrainedState

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


def flip_before_step_3(monkeypatch, rank, name):
    original = loop._step

    def patched(run):
        if run.progress.step == 2:
            if run.comm.rank == rank:
                array = next(
                    array for key, array in run.replica.untrained.constants.items() if name in key
                )
                array.reshape(-1).view(np.uint8)[0] ^= 1
            run.comm.barrier()
        original(run)

    monkeypatch.setattr(loop, "_step", patched)


@pytest.mark.parametrize("ranks", [2, 3])
def test_a_flipped_bit_in_the_teacher_names_its_rank(tmp_path, monkeypatch, ranks):
    train(1, guard=False, steps=1, run_dir=str(tmp_path))
    flip_before_step_3(monkeypatch, 1, "teacher")
    with pytest.raises(SilentCorruption, match="bits of the teacher have changed") as raised:
        train(ranks, teacher=str(tmp_path))
    assert (raised.value.ranks, raised.value.certain) == ((1,), True)


def test_a_rank_with_damaged_class_weights_is_dropped_once(monkeypatch):
    flip_before_step_3(monkeypatch, 2, "class weights")
    summary = train(3, class_weights="balanced", guard_action="drop").summary
    assert [(record["action"], record["ranks"]) for record in summary["guard"]["corruptions"]] == [
        ("dropped", [2])
    ]


def test_a_flipped_bit_in_the_base_model_names_the_ranks_that_share_it(tmp_path, monkeypatch):
    (tmp_path / "text").write_bytes(
        bytes(np.random.default_rng(0).integers(97, 105, 2000, np.uint8))
    )
    text = {"data": f"text:{tmp_path / 'text'}", "hidden": None, "batch": 6}
    train(
        1,
        model="gpt",
        layers=1,
        width=16,
        heads=2,
        context=8,
        guard=False,
        steps=1,
        run_dir=str(tmp_path / "base"),
        **text,
    )
    lora = text | {"model": None, "weights": str(tmp_path / "base"), "lora_rank": 2, "steps": 5}
    assert train(3, **lora).summary["guard"]["corruptions"] == []
    flip_before_step_3(monkeypatch, 1, "frozen")
    with pytest.raises(SilentCorruption, match=r"bits of the frozen \S+ have changed") as raised:
        train(3, **lora)
    assert raised.value.ranks == (0, 1, 2)


def test_damage_is_blamed_on_ranks_by_their_numbers_in_the_job():
    damaged = {1: [], 2: ["mean", "fixed"], 4: ["fixed"]}

    def program(comm):
        survivors = comm.split(0 if comm.rank in damaged else None)
        if comm.rank not in damaged:
            return None
        replica = SimpleNamespace(
            untrained=SimpleNamespace(exists=True, damaged=lambda: damaged[comm.rank]),
            mesh=SimpleNamespace(world=survivors, dp=survivors),
            idle_ranks=set(),
        )
        return guard._untrained_fault(replica)

    fault = Fault("bits of mean have changed", (2, 4), certain=True)
    assert hpcai.run_threads(5, program) == [None, fault, fault, None, fault]


def test_a_random_optimizer_is_no_corruption():
    def update(params, grads, state, step, lr, factor):
        params += np.random.default_rng().normal(size=params.size)

    with pytest.raises(UsageError, match="expected the same update on all ranks"):
        train(3, optimizer=Optimizer("noise", lambda params: {}, update))


def spoil_rank_1(monkeypatch, change):
    """Change rank 1's samples and targets, also where the guard replays them."""
    load_batch = loop.load_batch

    def spoiled(dataset, replica, step, rows, part=None):
        x, target, samples = load_batch(dataset, replica, step, rows, part)
        is_wrong = (replica.mesh.dp.rank if part is None else part) == 1
        return (*change(x, target), samples) if is_wrong else (x, target, samples)

    monkeypatch.setattr(loop, "load_batch", spoiled)
    monkeypatch.setattr(guard, "load_batch", spoiled)


ROBUST = {
    "robust": "median",
    "guard": False,
    "optimizer": "sgd",
    "lr": 0.3,
    "steps": 40,
    "batch": 96,
}


@pytest.mark.parametrize(
    "factor, guarded", [(1e4, False), (np.nan, False), (np.inf, False), (1e4, True)]
)
def test_a_wrong_rank_does_not_decide_the_ranges_of_int8(monkeypatch, factor, guarded):
    spoil_rank_1(monkeypatch, lambda x, target: (x * np.float32(factor), target))
    options = ROBUST | {"guard": guarded, "guard_every": 1}
    expected = train(3, **options).summary["test_loss"]
    assert (
        train(3, quantize="int8", **options).summary["test_loss"]
        < 1.03 * expected
        < np.log(16) - 0.5
    )


def test_a_wrong_rank_does_not_decide_the_divisor_of_a_weighted_loss(monkeypatch):
    x = np.random.default_rng(0).normal(size=(960, 4)).astype(np.float32)
    y = x[:, :2].argmax(1)
    y[0] = 2
    spoil_rank_1(monkeypatch, lambda x, target: (x, np.full_like(target, 2)))
    trained = train(3, data=(x, y, x[1:], y[1:]), class_weights=(1, 1, 1e6), **ROBUST)
    assert trained.summary["test_accuracy"] > 0.9


@pytest.mark.parametrize("wrong", [np.nan, np.inf, 1e30, -1e30])
def test_a_wrong_weight_of_targets_does_not_end_the_run(monkeypatch, wrong):
    def half_square(p, x, target):
        off = x @ p["w"] - target
        return (off**2).mean() / 2, {"w": x.T @ off / len(x)}

    def weight(target):
        return wrong if (target == 77).all() else len(target)

    x = np.random.default_rng(0).normal(size=(960, 2)).astype(np.float32)
    spoil_rank_1(monkeypatch, lambda x, target: (x, np.full_like(target, 77)))
    model = hpcai.nn.external({"w": np.zeros((2, 1))}, half_square, weight=weight)
    assert (
        train(3, model=model, hidden=None, data=(x, x[:, 0]), **ROBUST).summary["test_loss"] < 1e-3
    )


@pytest.mark.parametrize(
    "flags, expected",
    [
        (
            "--robust median --model logistic --data svmlight:rows",
            "drops the gradient of a feature",
        ),
        ("--robust trimmed:1 --model gpt --data text:file", "drops the gradient of a token"),
        ("--robust clip --model logistic --data svmlight:rows", None),
        ("--robust median", None),
        ("--robust clip --keep-best test_loss", "a faulty rank can mislead --keep-best"),
        ("--robust clip --patience 2", "a faulty rank can mislead --patience"),
    ],
)
def test_a_run_says_what_its_rule_harms_or_does_not_protect(flags, expected):
    lines = remarks.at_start(parser.parse(flags.split()), Sizes(3, 1, 1), 999, 9, 99, True)
    assert [expected in line for line in lines if "--robust" in line] == (
        [True] if expected else []
    )


def external_with(matrix, **keywords):
    def loss_and_gradients(p, x, target):
        off = x @ matrix @ p["w"] - 1
        return (off**2).mean() / 2, {"w": (x @ matrix).T @ off / len(x)}

    return hpcai.nn.external({"w": np.zeros((16, 1))}, loss_and_gradients, **keywords)


def layers_with(matrix):
    project = Layer(
        "project", {}, lambda p, cache, x: x @ matrix, lambda p, cache, dy: dy @ matrix.T
    )
    return hpcai.nn.sequential(
        "own", project, hpcai.nn.linear("out", 16, 16), loss=hpcai.nn.softmax_cross_entropy()
    )


def fit_with(tmp_path, build, seeds, **options):
    x = np.random.default_rng(0).standard_normal((64, 16), np.float32)

    def program(comm):
        model = build(np.random.default_rng(seeds[comm.rank]).standard_normal((16, 16), np.float32))
        return hpcai.fit(
            model, (x, x.argmax(1)), comm, steps=1, batch=12, run_dir=str(tmp_path), **options
        ).summary["steps"]

    return hpcai.run_threads(len(seeds), program)


@pytest.mark.parametrize("build", [external_with, layers_with])
def test_hidden_state_that_differs_between_ranks_is_refused(tmp_path, build):
    with pytest.raises(
        UsageError, match=r"expected the same model on all ranks, got the loss \S+ on rank 2"
    ):
        fit_with(tmp_path, build, [0, 0, 1])
    with pytest.raises(UsageError, match="expected the same model"):
        fit_with(tmp_path, build, [0, 1, 2], robust="median")
    assert fit_with(tmp_path, build, [0, 0, 1], robust="median") == [1, 1, 1]
    assert fit_with(tmp_path, build, [3, 3]) == [1, 1]


def test_the_loss_of_a_batch_may_depend_on_the_rank(tmp_path):
    assert fit_with(tmp_path, lambda matrix: external_with(matrix, reduction="batch"), [0, 1]) == [
        1,
        1,
    ]


def test_a_bundle_that_is_cut_short_is_refused():
    with pytest.raises(CheckpointError, match="untrained is corrupt"):
        bundle.unpack(bundle.pack({"w": np.zeros((2, 3))})[:-8])


def state_of(values, comm, **rules):
    """Return the untrained state of a model that keeps it in a dict, and whose writes leave no
    mark.
    """
    access = StateAccess(
        names=lambda: list(values),
        read=lambda names: {name: values[name] for name in names},
        write=lambda arrays: values.update({name: array.copy() for name, array in arrays.items()}),
        versions=lambda: dict.fromkeys(values, 0),
    )
    return UntrainedState(access, {}, TrainingSettings.of(Options(**rules)), comm)


def test_robust_ranks_take_the_median_of_arrays_and_the_most_frequent_serialized_value():
    def program(comm):
        values = {"mean": np.zeros(2), f"extra{SERIALIZED}": np.zeros(1, np.uint8)}
        state = state_of(values, comm, robust=True)
        values["mean"] = np.array([[1e9, 1], [2, 5], [3, 4]][comm.rank], np.float64)
        values[f"extra{SERIALIZED}"] = np.frombuffer(b"right" if comm.rank else b"odd", np.uint8)
        state.after_step()
        return values["mean"].tolist(), values[f"extra{SERIALIZED}"].tobytes()

    assert hpcai.run_threads(3, program) == [([3, 4], b"right")] * 3


def test_a_changing_value_is_rank_0s_and_a_flip_between_steps_is_damage():
    def program(comm):
        values = {"mean": np.zeros(2), "fixed": np.zeros(2)}
        state = state_of(values, comm, guard=True)
        values["mean"] += comm.rank + 1
        state.after_step()
        shared = values["mean"].tolist()
        values["mean" if comm.rank else "fixed"][0] = 9
        return shared, state.damaged()

    assert hpcai.run_threads(2, program) == [([1, 1], ["fixed"]), ([1, 1], ["mean"])]


def test_a_private_run_refuses_a_value_that_the_model_writes():
    def program(comm):
        values = {"mean": np.zeros(2), "fixed": np.zeros(2)}
        state = state_of(values, comm, private=True)
        values["mean"] += comm.rank
        with pytest.raises(hpcai.UsageError, match="writes mean, which no noise protects"):
            state.after_step()

    hpcai.run_threads(2, program)


def test_values_that_only_the_model_or_only_the_checkpoint_has_are_named(tmp_path, capsys):
    stored = weights.read(
        hpcai.fit("softmax", "digits", steps=1, run_dir=tmp_path / "run").checkpoint
    )
    path = weights.write(
        stored._replace(untrained={"both": np.ones(2), "old": np.ones(2)}), tmp_path / "copy"
    )

    def read(*names):
        values = {name: np.zeros(2) for name in names}
        (taken,) = hpcai.run_threads(
            1, lambda comm: state_of(values, comm).read(finding.newest(path), resumes=True)
        )
        return {name: array.tolist() for name, array in taken.items()}

    assert read("both") == {"both": [1, 1]}
    assert "the model in old. These buffers" in capsys.readouterr().err
    assert read("both", "old", "new") == {"both": [1, 1], "old": [1, 1]}
    assert "the model in new. These buffers" in capsys.readouterr().err
    with pytest.raises(hpcai.errors.CheckpointError, match="expected new in .*, got old"):
        read("both", "new")
