"""A resumed run ends as an undisturbed one, for all kinds of state and on any ranks."""

import collections
import json

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.run.tracked import reading
from tests.support.checkpoint.listing import list_checkpoints
from tests.support.run.helpers import assert_same, no_step, opened, refusal, tracking, train
from tests.support.run.resume import (
    comparable,
    replicated,
    step_replicated,
)

RANK_PAIRS = [(before, after) for before in range(1, 5) for after in range(1, 5)]


@pytest.fixture(params=["one node", "nodes"])
def nodes(request, monkeypatch):
    if request.param == "one node":
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "8")
    else:
        monkeypatch.setattr(reading, "MIN_PORTION_BYTES", 100)
        monkeypatch.setattr(reading, "PIECE_BYTES", 300)


on_one_node = pytest.mark.parametrize("nodes", ["one node"], indirect=True)


def cut(whole, axis, comm):
    """Return uneven parts, of which that of rank 1 is empty."""
    bounds = {1: [], 2: [7], 3: [2, 2], 4: [1, 1, 5]}[comm.size]
    return np.split(whole, bounds, axis)[comm.rank].copy()


WHOLE = np.arange(42.0).reshape(2, 7, 3)


def spread(comm):
    def own(merge):
        return hpcai.per_rank(
            {"x": np.zeros(3, np.float32), "n": 0, "same": np.full(2, 0.1), "label": "a"}, merge
        )

    parts = {
        "a": cut(0 * WHOLE, 1, comm),
        "b": [cut(np.zeros((1, 7), np.int8), 1, comm)],
        "step": np.zeros(()),
        "lr": 0.5,
    }
    return {
        "parts": hpcai.sharded(parts, axis=1),
        "last": hpcai.sharded(cut(np.zeros((2, 7)), -1, comm), axis=-1),
        "rng": hpcai.per_rank(np.random.default_rng(comm.rank)),
        **{merge: own(merge) for merge in ("sum", "mean", "max", "min", "first", "reset")},
    }


def step_spread(state, number, comm):
    state["parts"]["a"] += cut(WHOLE, 1, comm)
    state["parts"]["b"][0] += cut(np.arange(7, dtype=np.int8)[None], 1, comm)
    state["parts"]["step"] += 1
    state["last"] += cut(WHOLE[..., 0], -1, comm)
    state["rng"].random()
    for merge in ("sum", "mean", "max", "min", "first", "reset"):
        state[merge]["x"] += np.array([1, -1, 0]) * (comm.rank + 1)
        state[merge]["n"] += 2 * comm.rank


@pytest.mark.parametrize(("before", "after"), RANK_PAIRS)
@pytest.mark.each_value
def test_replicated_state_ends_as_in_an_undisturbed_run(tmp_path, nodes, before, after):
    (expected,) = train(None, 1, replicated, step_replicated, 4)
    expected = comparable(expected)
    train(tmp_path, before, replicated, step_replicated, 2)
    for state in train(tmp_path, after, replicated, step_replicated, 4):
        assert_same(comparable(state), expected)


@pytest.mark.parametrize(("before", "after"), RANK_PAIRS)
@pytest.mark.slow
def test_sharded_and_per_rank_state_follow_their_declarations(tmp_path, nodes, before, after):
    saved = train(tmp_path, before, spread, step_spread, 2)
    resumed = train(tmp_path, after, spread, no_step, 2)

    assert_same(np.concatenate([state["parts"]["a"] for state in resumed], 1), 2 * WHOLE)
    assert np.concatenate([state["parts"]["b"][0] for state in resumed], 1).tolist() == [
        list(range(0, 14, 2))
    ]
    assert_same(np.concatenate([state["last"] for state in resumed], 1), 2 * WHOLE[..., 0])
    assert all(state["parts"]["step"] == 2 for state in resumed)

    draws = [state.pop("rng").random() for state in resumed]
    former_draws = [state.pop("rng").random() for state in saved]
    if before == after:
        assert draws == former_draws
        assert_same(resumed, saved)
        return
    first_draws = [np.random.default_rng(rank).random() for rank in range(4)]
    assert len({*draws, *former_draws, *first_draws}) == after + before + 4
    for key in ("x", "n", "same"):
        assert np.allclose(
            sum(state["sum"][key] for state in resumed), sum(state["sum"][key] for state in saved)
        )
    for state in resumed:
        for merge, oracle in {"mean": np.mean, "max": np.max, "min": np.min}.items():
            x, n = (oracle([former[merge][key] for former in saved], axis=0) for key in ("x", "n"))
            assert_same(state[merge], {"x": x, "n": int(n), "same": np.full(2, 0.1), "label": "a"})
        assert_same(state["first"], saved[0]["first"])
        assert state["reset"]["x"].tolist() == [0, 0, 0]


def test_what_can_change_is_restored_in_place(tmp_path):
    train(tmp_path, 1, replicated, step_replicated, 2)
    state = replicated(None)
    inner = [state["odd"]["strided"], state["snapshots"][0], state["moments"].mean]
    with opened(tmp_path, threads.alone()) as run:
        restored = dict(zip(state, run.track(**state), strict=True))
    assert [name for name in state if restored[name] is not state[name]] == [
        "count",
        "moments",
        "frozen",
        "pair",
    ]
    assert list(map(id, inner)) == list(
        map(id, [state["odd"]["strided"], state["snapshots"][0], restored["moments"].mean])
    )


def test_members_meet_by_name_in_whatever_order_a_rank_has_them(tmp_path):
    def make(comm):
        return {"params": {key: np.zeros(2) for key in ("ab" if comm.rank % 2 else "ba")}}

    def step(state, number, comm):
        state["params"]["a"] += 1

    train(tmp_path, 2, make, step, 1)
    for rank, state in enumerate(train(tmp_path, 3, make, step, 2)):
        assert [(key, x[0]) for key, x in state["params"].items()] == [("b", 0), ("a", 2)][
            :: -1 if rank % 2 else 1
        ]


def test_a_process_may_resume_with_its_trained_state_and_a_new_one_after_it(tmp_path):
    def step(state, number, comm):
        state["losses"].append(number)

    losses = []
    for total in (1, 2, 3):
        train(tmp_path, 1, lambda comm: {"losses": losses}, step, total)
    assert train(tmp_path, 1, lambda comm: {"losses": []}, step, 4) == [{"losses": [0, 1, 2, 3]}]


def test_one_list_under_two_keys_comes_back_as_two(tmp_path):
    def make(comm):
        losses = []
        return {"x": {"best": losses, "all": losses}}

    train(tmp_path, 1, make, lambda state, number, comm: state["x"].update(best=[1], all=[2, 1]), 1)
    assert train(tmp_path, 1, make, no_step, 1) == [{"x": {"best": [1], "all": [2, 1]}}]


def test_one_dict_under_two_keys_comes_back_as_two_of_whatever_class(tmp_path):
    def make(comm):
        scores = {"loss": 9}
        return {"x": {"last": scores, "best": scores}}

    scores = {"last": {"loss": 2}, "best": collections.OrderedDict(loss=1)}
    train(tmp_path, 1, make, lambda state, number, comm: state["x"].update(scores), 1)
    assert train(tmp_path, 1, make, no_step, 1) == [{"x": scores}]


def test_a_run_without_state_resumes_its_step(tmp_path):
    numbers = []
    for total in (2, 3):
        train(
            tmp_path, 2, lambda comm: {}, lambda state, number, comm: numbers.append(number), total
        )
    assert sorted(numbers) == [0, 0, 1, 1, 2, 2]


def test_state_that_was_replicated_may_become_per_rank(tmp_path):
    train(tmp_path, 1, lambda comm: {"x": np.ones(2), "total": np.ones(2)}, no_step, 1)
    states = train(
        tmp_path,
        2,
        lambda comm: {
            "x": hpcai.per_rank(np.zeros(2)),
            "total": hpcai.per_rank(np.zeros(2), "sum"),
        },
        no_step,
        1,
    )
    assert [(state["x"][0], state["total"][0]) for state in states] == [(1, 1), (1, 0)]


def test_counters_of_different_keys_are_summed(tmp_path):
    def step(state, number, comm):
        state["counts"].update(["all", comm.rank])

    def make(comm):
        return {"counts": hpcai.per_rank(collections.Counter(), "sum")}

    train(tmp_path, 3, make, step, 1)
    assert train(tmp_path, 1, make, step, 1) == [{"counts": {"all": 3, 0: 1, 1: 1, 2: 1}}]


@on_one_node
def test_a_damaged_checkpoint_is_skipped_as_a_whole_although_its_first_name_is_intact(
    tmp_path, capsys, nodes
):
    def make(comm):
        return {"a": np.zeros(4), "b": hpcai.sharded(np.zeros(4 // comm.size))}

    def step(state, number, comm):
        state["a"] += 1
        state["b"] += 0.123

    train(tmp_path, 2, make, step, 2, checkpoint_steps=1)
    (shard,) = list_checkpoints(tmp_path / "checkpoints")[-1].glob("shard-*")
    shard.write_bytes(shard.read_bytes().replace(np.float64(0.246).tobytes(), bytes(8), 1))
    for state in train(tmp_path, 4, make, no_step, 1):
        assert (state["a"][0], state["b"][0]) == (1, 0.123)
    assert "it is skipped" in capsys.readouterr().err


@on_one_node
def test_each_byte_is_stored_once_and_read_about_once(tmp_path, monkeypatch, nodes):
    def make(comm):
        model = {"weights": np.ones(1 << 17), "buffer": np.full(4, comm.rank * 1.0)}
        return {
            "a": np.ones(1 << 17),
            "model": hpcai.per_rank(model, "mean"),
            "c": hpcai.sharded(np.ones((1 << 17) // comm.size)),
        }

    train(tmp_path, 4, make, no_step, 1)
    (shard,) = tmp_path.glob("checkpoints/*/shard-*")
    assert shard.stat().st_size < 3.05 * 2**20
    sizes = []
    read = LocalStore.read

    def counting(*arguments):
        content = read(*arguments)
        sizes.append(len(content))
        return content

    monkeypatch.setattr(LocalStore, "read", counting)
    train(tmp_path, 4, make, no_step, 1)
    assert shard.stat().st_size <= sum(sizes) < 1.05 * shard.stat().st_size


@pytest.mark.slow
@on_one_node
def test_the_manifest_grows_neither_with_the_ranks_nor_with_the_leaves(tmp_path, nodes):
    def values(ranks, leaves):
        def make(comm):
            return {
                "params": {f"layer{i}": np.full(2, i) for i in range(leaves)},
                "own": hpcai.per_rank([0.5] * leaves),
            }

        folder = tmp_path / f"{ranks}-{leaves}"
        train(folder, ranks, make, no_step, 1)
        assert (
            train(folder, ranks, make, no_step, 1)[0]["params"][f"layer{leaves - 1}"][0]
            == leaves - 1
        )
        (manifest,) = folder.glob("checkpoints/*/manifest.json")
        return json.dumps(json.loads(manifest.read_text())).count(",")

    assert values(1, 1) == values(8, 1) == values(1, 1000)


def test_state_that_is_reset_may_have_another_shape_on_other_ranks(tmp_path):
    def make(comm):
        return {"x": hpcai.per_rank([0] * comm.size, "reset")}

    train(tmp_path, 2, make, no_step, 1)
    assert train(tmp_path, 1, make, no_step, 1) == [{"x": [0]}]
    longer = tracking(tmp_path, lambda comm: {"x": hpcai.per_rank([0] * 3, "reset")})
    assert "x: expected 2 plain values" in refusal(2, longer)


def test_tied_weights_stay_tied(tmp_path):
    def make(comm):
        return {"x": [np.zeros(1)] * 2}

    train(tmp_path, 1, make, lambda state, number, comm: state["x"][0].fill(3), 1)
    first, second = train(tmp_path, 1, make, no_step, 1)[0]["x"]
    assert first is second
    assert first == 3
