"""A preempted run of Lightning equals the undisturbed one, or says why it cannot.

programs/lightning_set_ups.py has the set-ups.
"""

import base64
import collections
import importlib.util
import json
import math
import random
import tracemalloc
import zlib
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from hpcai.errors import CheckpointError
from tests.support import command, shared_launch
from tests.support.pytorch.lightning_table import (
    ONE_RANK,
    OTHER_DRAWS,
    PROMISED,
    TWO_RANKS,
)

MISSING = [name for name in ("lightning", "torchdata") if importlib.util.find_spec(name) is None]
pytestmark = [
    command.needs_mpirun,
    pytest.mark.slow,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

PROGRAM = Path(__file__).with_name("programs") / "lightning_set_ups.py"

SET_UPS = [
    *(pytest.param(name, 2, marks=pytest.mark.promise) for name in PROMISED.split()),
    *((name, 2) for name in TWO_RANKS.split()),
    *((name, 1) for name in ONE_RANK.split()),
]


def launch(ranks, folder, names):
    options = {"program": ("-m", "hpcai.torch"), "limit": 600, "OMP_NUM_THREADS": "1"}
    for phase in ("preempt", "resume"):
        code, _, err = command.run(ranks, PROGRAM, folder, *names, PHASE=phase, **options)
        assert code == 0, err[-4000:]


@pytest.fixture
def row(request):
    """The folder of the case's set-up, with a cell for each step of a signal."""
    return shared_launch.folder_of_case(request, launch)


def texts(cell, kind):
    return [path.read_text() for path in sorted(cell.glob(f"*.{kind}"))]


def samples_by_epoch(cell):
    lines = "".join(texts(cell, "trace")).splitlines()
    orders = [[], [], []]
    for _, epoch, _, _, batch in (line.split(" ", 4) for line in lines if line.startswith("batch")):
        orders[int(epoch)] += [sample[0] for sample in json.loads(batch)]
    return orders


def without_repeats(trace):
    return "".join(dict.fromkeys(trace.splitlines(keepends=True)))


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("name, ranks", SET_UPS)
def test_a_set_up_is_equal_after_a_restart(row, name, ranks):
    """Compare each rank's samples, learning rates, validations and weights."""
    undisturbed, *cells = sorted(row.iterdir(), key=lambda cell: int(cell.name))
    expected = texts(undisturbed, "trace")
    assert len(expected) == ranks
    assert "weights" in expected[0]
    for cell in cells:
        if name in OTHER_DRAWS:
            assert samples_by_epoch(cell) == samples_by_epoch(undisturbed)
        elif name.startswith("crash"):  # the steps since the checkpoint are made twice
            assert list(map(without_repeats, texts(cell, "trace"))) == expected, cell.name
        else:
            assert texts(cell, "trace") == expected, cell.name

    logs = ["".join(texts(cell, "said")) for cell in cells]
    finishing = 3 if name == "with_time" else 1  # a signal in the last steps stops nothing
    has_every_step = int(cells[-1].name) == len(cells)
    preemptions = sum("preempted: saved" in log for log in logs)
    if not name.startswith("crash"):
        assert preemptions == len(cells) - (finishing if has_every_step else 0)
    assert "warning" not in "".join(logs)


@pytest.mark.timeout(1500)
@pytest.mark.parametrize(
    "name, ranks",
    [
        ("other_batch_size", 2),
        ("other_seed", 2),
        ("other_ranks", 1),
        ("unsaved_position", 1),
        ("shuffled_in_place", 1),
    ],
)
def test_an_epoch_whose_position_does_not_fit_begins_again(row, name, ranks):
    assert "step 4: warning: the checkpoint has no position" in texts(row / "4", "said")[0]
    for rank, trace in enumerate(texts(row / "4", "trace")):
        assert "weights" in trace, rank
    first, second, third = map(collections.Counter, samples_by_epoch(row / "4"))
    assert first == third == collections.Counter(range(6 * ranks))
    assert second >= first
    assert second.total() == first.total() + 2 * ranks


@pytest.mark.parametrize("name, ranks", [("other_order_in_one_cycle", 1)])
def test_an_epoch_that_cannot_begin_again_goes_on_only_if_asked(row, name, ranks):
    assert "HPCAI_RESUME=auto" in (row / "refusal").read_text()
    assert texts(row / "4", "trace")[0].count("batch") == 9


@pytest.mark.parametrize("name, ranks", [("ours_with_other_batch_size", 1)])
def test_our_loader_ends_its_epoch_with_another_batch_size(row, name, ranks):
    assert samples_by_epoch(row / "4") == [list(range(12))] * 3
    assert texts(row / "4", "trace")[0].count("validation") == 3


@pytest.mark.parametrize("name, ranks", [("state_of_data", 1)])
def test_state_that_no_checkpoint_holds_forbids_a_requeue(row, name, ranks):
    said = texts(row / "0", "said")[0]
    assert said.startswith("step 0: warning: the training's loader does not save the state_dict")
    assert "not requeued" in said


@pytest.mark.timeout(1500)
@pytest.mark.parametrize(
    "name, ranks", [("injected_stateful", 2), ("injected_early", 2), ("injected_subset", 2)]
)
def test_lightning_shards_our_loader(row, name, ranks):
    orders = samples_by_epoch(row / "0")
    assert all(sorted(order) == list(range(12)) for order in orders)
    assert orders[0] != orders[1]


@pytest.mark.parametrize("case", ["file", "directory", "no_hard_links", "name_is_taken", "gone"])
def test_the_best_checkpoint_is_carried_and_no_file_is_lost(tmp_path, monkeypatch, case):
    from hpcai.torch.frameworks.lightning_files import carry_best

    old, new = tmp_path / "old/best.ckpt", tmp_path / "new/best.ckpt"
    shard = "shard" if case == "directory" else ""
    contents = {} if case == "gone" else {old / shard: "best"}
    if case == "name_is_taken":
        contents[new] = "another run's"
    if case == "no_hard_links":
        monkeypatch.setattr("os.link", mock.Mock(side_effect=OSError))
    for path, text in contents.items():
        path.parent.mkdir(parents=True)
        path.write_text(text)
    state = {"dirpath": str(old.parent), "best_k_models": {str(old): 1.0}}
    state.update(best_model_path=str(old), kth_best_model_path=str(old))
    trainer = SimpleNamespace(
        checkpoint_callbacks=[SimpleNamespace(state_key="key", dirpath=str(new.parent))],
        is_global_zero=True,
        strategy=SimpleNamespace(broadcast=lambda value: value),
    )

    assert carry_best(trainer, {"key": state}) == ([str(old)] if case == "gone" else [])
    assert {path: path.read_text() for path in contents} == contents
    if case != "gone":
        assert state["best_k_models"] == {str(old if case == "name_is_taken" else new): 1.0}
        assert Path(state["best_model_path"], shard).read_text() == "best"


def test_a_write_that_breaks_off_leaves_the_last_checkpoint(tmp_path):
    from hpcai.torch.frameworks.lightning_files import renaming

    last = tmp_path / "last.ckpt"
    last.write_text("whole")

    def write_half(checkpoint, path):
        path.write_text("half")
        assert list(tmp_path.glob("*ckpt*")) == [last]
        raise OSError("disk full")

    with pytest.raises(OSError, match="disk full"):
        renaming(write_half)({}, last)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["whole"]


@pytest.mark.parametrize("damage", ["too_long", "cut"])
def test_a_stored_generator_is_unpacked_with_a_limit(damage):
    from hpcai.torch.frameworks.lightning_generators import decode_into

    def stored(packed):
        return base64.b64encode(packed).decode()

    text = repr(random.Random(1).getstate()).encode()  # as checkpoints hold it
    generator = random.Random(2)
    decode_into({"one": generator}, {"one": stored(zlib.compress(text))})
    assert generator.random() == random.Random(1).random()

    packed = (
        zlib.compress(text + b" " * 2**26) if damage == "too_long" else zlib.compress(text)[:-1]
    )
    tracemalloc.start()
    try:
        with pytest.raises(CheckpointError, match="damaged"):
            decode_into({"one": generator}, {"one": stored(packed)})
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2**23


def test_the_rest_of_an_epoch_includes_its_validations_and_is_unknown_without_one(monkeypatch):
    from hpcai.torch.frameworks import lightning_pace

    clock = iter([0, 2, 100, 106])
    monkeypatch.setattr(lightning_pace, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    progress = SimpleNamespace(current=SimpleNamespace(ready=1))
    trainer = SimpleNamespace(
        fit_loop=SimpleNamespace(epoch_loop=SimpleNamespace(batch_progress=progress)),
        num_training_batches=10,
        enable_validation=True,
        val_check_batch=5,
        sanity_checking=True,
        num_sanity_val_batches=[2],
        num_val_batches=[20],
    )
    pace = lightning_pace.EpochPace()
    pace.end_batch()
    assert pace.seconds_left(trainer) == math.inf
    pace.start_validation(trainer, None)
    pace.end_validation(trainer, None)
    assert pace.seconds_left(trainer) == 9 * 2 + 2 * 60
