"""Wrong use gets one line on all ranks, and the checkpoints stay whole."""

import dataclasses
import pathlib
import random

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import format
from hpcai.comm import threads
from hpcai.common.xp import bfloat16
from hpcai.errors import CheckpointError, UsageError
from tests.support.checkpoint.listing import list_checkpoints
from tests.support.run.helpers import no_step, opened, refusal, tracking, train
from tests.support.run.ranks import on_ranks
from tests.support.run.resume import ReplayBuffer


def files_of(folder):
    return {path: path.read_bytes() for path in (folder / "checkpoints").rglob("step-*/*")}


def cyclic():
    nest = []
    nest.append(nest)
    return nest


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (
            {"f": [print]},
            "x['f'][0]: expected state that can be saved, got a value of type "
            "builtin_function_or_method",
        ),
        (pathlib.Path(), "got a value of type PosixPath"),
        (np.array([None]), "got an array of dtype object"),
        (np.zeros(1, "i4,f4"), "an array for each field"),
        (np.ma.zeros(2), "got a MaskedArray"),
        ({frozenset(): 1}, "got a key of type frozenset"),
        ({(1, frozenset())}, "got a key of type frozenset"),
        (type("Half", (), {"state_dict": dict})(), "got a value of type Half"),
        (random.SystemRandom(), "x: expected state that can be saved"),
        (cyclic(), "does it contain itself?"),
        (
            [hpcai.per_rank(1)],
            "x[0]: expected state that can be saved, got hpcai.sharded or hpcai.per_rank inside",
        ),
    ],
)
def test_state_that_one_rank_cannot_save_is_refused_by_its_path(tmp_path, value, words):
    assert words in refusal(2, tracking(tmp_path, lambda comm: {"x": value if comm.rank else 1}))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (
            lambda comm: {"w": [np.zeros(2), np.full(2, comm.rank // 2)]},
            "x['w'][1]: expected the same on all ranks, got another value on rank 2",
        ),
        (
            lambda comm: {"n": comm.rank},
            "x['n']: expected the same on all ranks, got another value on rank 1",
        ),
        (lambda comm: {comm.rank: 1}, "x[0]: expected the same"),
        (lambda comm: hpcai.sharded(np.zeros((2, comm.rank))), "may differ only in their values"),
        (
            lambda comm: hpcai.sharded(np.zeros(2), axis=1),
            "x: sharded expected an array with an axis 1, got float64 (2)",
        ),
        (lambda comm: hpcai.sharded(np.zeros(())), "got a single value"),
        (lambda comm: hpcai.sharded(3), "got a single value"),
        (
            lambda comm: hpcai.sharded([random.Random(0)]),
            "x[0]: sharded expected arrays or pytrees of them, got Random",
        ),
        (
            lambda comm: hpcai.per_rank(1) if comm.rank else 1,
            "all ranks must declare state in the same way",
        ),
    ],
)
def test_state_that_contradicts_its_declaration_is_refused(tmp_path, make, words):
    assert words in refusal(3, tracking(tmp_path, lambda comm: {"x": make(comm)}))


def test_an_unknown_rule_or_axis_is_refused():
    with pytest.raises(UsageError, match="merge"):
        hpcai.per_rank(1, "median")
    for axis in (0.5, -65, 64):  # numpy's arrays have up to 64 axes
        with pytest.raises(UsageError, match="axis"):
            hpcai.sharded(np.zeros(1), axis)
    for axis in (-64, 63):
        assert repr(hpcai.sharded([], axis)) == "<list, sharded, for Run.track>"


@dataclasses.dataclass
class Record:
    loss: float


@pytest.mark.parametrize(
    ("new", "words"),
    [
        (lambda comm: np.full(1, comm.rank), "hpcai.per_rank(x, merge='mean')"),
        (lambda comm: print, "x[1]: expected state that can be saved"),
        (
            lambda comm: Record(1.0),
            "x[1]: expected only arrays, plain values, and dicts, lists and tuples of them",
        ),
    ],
)
def test_state_that_goes_wrong_in_a_step_is_not_committed(tmp_path, new, words):
    def program(comm):
        with opened(tmp_path, comm, checkpoint_steps=1) as run:
            x = run.track(x=[])
            for step in run.steps(3):
                x.append(new(comm) if step else 0)

    assert words in refusal(2, program)
    assert all(path.name.endswith("1") for path in list_checkpoints(tmp_path / "checkpoints"))


def saved(comm):
    return {
        "a": np.zeros(2),
        "own": hpcai.per_rank([np.zeros(1)], "mean"),
        "params": {"w": np.zeros((2, 3), np.float32), "b": np.zeros(3), "counts": [0, 0]},
        "part": hpcai.sharded(np.zeros((4 // comm.size, 2))),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "words"),
    [
        (
            lambda s: s["params"].update(w=np.zeros((3, 2), np.float32)),
            "params['w']: expected an array of float32 (2, 3), as in",
        ),
        (
            lambda s: s["params"].update(w=np.zeros((2, 3))),
            "got an array of float64 (2, 3); track what",
        ),
        (lambda s: s["params"].update(v=1), "params['v']: expected nothing"),
        (lambda s: s["params"].pop("b"), "params['b']: expected an array of float64 (3)"),
        (lambda s: s["params"].update(counts=[0] * 3), "params['counts']: expected 2 plain values"),
        (lambda s: s.update(z=1), "z: expected one of the saved names (a, own, params, part)"),
        (
            lambda s: s.update(part=hpcai.sharded(np.zeros((3, 2)))),
            "part: expected a length of 4 along axis 0",
        ),
        (
            lambda s: s.update(part=hpcai.sharded(np.zeros((1, 3)))),
            "part: expected an array of float64 (*, 2)",
        ),
        (
            lambda s: s.update(part=np.zeros((4, 2))),
            "part: expected state that is sharded along axis 0",
        ),
        (lambda s: s.update(own=hpcai.per_rank([np.zeros(1)])), "own: expected 2 ranks"),
        (
            lambda s: s.update(own=hpcai.per_rank([np.zeros(2)], "max")),
            "own[0]: expected an array of float64 (1)",
        ),
    ],
)
def test_other_state_than_the_checkpoints_is_refused_before_anything_is_restored(
    tmp_path, change, words
):
    train(tmp_path, 2, saved, lambda state, number, comm: state["a"].fill(1), 1)
    files = files_of(tmp_path)
    given = []

    def make(comm):
        state = saved(comm)
        change(state)
        given.append(state["a"])
        return state

    line = refusal(4, tracking(tmp_path, make, 2))
    assert words in line
    assert "--resume" not in line
    assert not np.any(given)
    assert files_of(tmp_path) == files


@pytest.mark.parametrize("names", [["a"], []])
def test_a_saved_name_that_is_not_tracked_is_refused(tmp_path, names):
    train(tmp_path, 2, saved, no_step, 1)

    def program(comm):
        with opened(tmp_path, comm) as run:
            for name in names:
                run.track(**{name: np.zeros(2)})
            run.steps(2)

    assert "own, params, part; track what" in refusal(2, program)


def test_one_array_under_two_names_cannot_take_two_values(tmp_path):
    def make(comm):
        x = np.zeros(2)
        return {"best": x, "params": x}

    train(tmp_path, 1, make, lambda state, number, comm: {"params": state["params"] + 1}, 1)
    assert "params: expected an array of its own, since it differs from best" in refusal(
        1, tracking(tmp_path, make)
    )


def test_values_that_a_rule_cannot_merge_are_refused(tmp_path):
    def make(comm):
        return {"x": hpcai.per_rank({"hosts": []}, "mean")}

    train(
        tmp_path,
        3,
        make,
        lambda state, number, comm: state["x"]["hosts"].append(f"h{comm.rank}"),
        1,
    )
    assert "x['hosts'][0]: merge='mean' expected numbers" in refusal(2, tracking(tmp_path, make))


@pytest.mark.slow
def test_readers_of_models_refuse_tracked_state_by_name(tmp_path):
    train(tmp_path / "run", 1, saved, no_step, 1)
    x = np.arange(80, dtype=np.float32).reshape(40, 2)
    y = np.arange(40) % 2
    readers = [
        lambda: hpcai.load(tmp_path / "run"),
        lambda: format.read(list_checkpoints(tmp_path / "run/checkpoints")[0]),
        lambda: hpcai.predictions(tmp_path / "run", x),
        lambda: hpcai.fit(
            "mlp", (x, y), comm=threads.alone(), epochs=1, weights=str(tmp_path / "run")
        ),
        lambda: hpcai.fit(
            "mlp", (x, y), comm=threads.alone(), epochs=1, run_dir=tmp_path / "run", resume="auto"
        ),
    ]
    for read in readers:
        with pytest.raises(CheckpointError, match=r"got the state that an hpcai\.Run tracks"):
            read()


def test_a_replaced_value_keeps_its_declaration(tmp_path):
    def step(state, number, comm):
        return {"x": hpcai.per_rank(comm.rank) if number else 7}

    train(tmp_path, 2, lambda comm: {"x": hpcai.per_rank(0)}, step, 2)
    assert train(tmp_path, 2, lambda comm: {"x": hpcai.per_rank(0)}, step, 2) == [
        {"x": 0},
        {"x": 1},
    ]
    with pytest.raises(UsageError, match="x: expected the declaration that track got first"):
        train(None, 1, lambda comm: {"x": 0}, step, 2)


@pytest.mark.parametrize(
    "count, more", [(1, ""), (2, " (as 1 more member)"), (3, " (as 2 more members)")]
)
def test_the_members_that_differ_are_counted(count, more):
    program = tracking(None, lambda comm: {"x": dict.fromkeys(range(count), comm.rank)})
    assert f"than on rank 0{more}; use the same seed" in refusal(2, program)


def test_an_objects_error_in_loading_names_it(tmp_path, monkeypatch):
    program = tracking(tmp_path, lambda comm: {"x": ReplayBuffer()})
    on_ranks(1, program)
    monkeypatch.setattr(ReplayBuffer, "load_state_dict", lambda self, state: state["other"])
    assert refusal(3, program).startswith("x does not take its state from the checkpoint")


def test_a_sharded_object_must_have_the_runs_ranks(tmp_path):
    def make(comm):
        table = ReplayBuffer()
        table.items["rows"] = np.full(2 // comm.size, comm.rank)
        table.comm = comm
        table.sharded_axis = -1
        return {"x": table}

    train(tmp_path, 2, make, no_step, 1)
    assert train(tmp_path, 1, make, no_step, 1)[0]["x"].items["rows"].tolist() == [0, 1]
    reversed_ranks = tracking(None, lambda comm: make(comm.split(0, 1 - comm.rank)))
    assert "got state of other ranks" in refusal(2, reversed_ranks)


def test_a_resume_needs_the_length_of_each_sharded_array(tmp_path):
    def make(comm):
        return {"x": hpcai.sharded({})}

    train(tmp_path, 1, make, lambda state, number, comm: state["x"].update(late=np.ones(2)), 1)
    assert "got no such array" in refusal(1, tracking(tmp_path, make))


@pytest.mark.parametrize("dtype", ["f2", "c8", bfloat16])
def test_a_nan_anywhere_in_one_ranks_array_is_reported(tmp_path, capsys, dtype):
    def step(state, number, comm):
        state["x"][0] = np.nan if comm.rank == 2 else 1

    train(tmp_path, 3, lambda comm: {"x": hpcai.per_rank(np.zeros(3, dtype))}, step, 1)
    assert capsys.readouterr().err.count("x has a NaN after step 1") == 1
