"""A preempted run of Lightning equals the undisturbed one, or was warned at its first step.

programs/lightning_set_ups.py has the set-ups. With `pytest -s` the tests print their table.
"""

import importlib.util
import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import command, shared_launch

MISSING = [name for name in ("lightning", "torchdata") if importlib.util.find_spec(name) is None]
pytestmark = [
    command.needs_mpirun,
    pytest.mark.slow,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

PROGRAM = Path(__file__).with_name("programs") / "lightning_set_ups.py"

PROMISED = "manual plateau one_cycle accumulation torchdata plain_loader with_time"

TWO_RANKS = """plateau_by_steps max_steps early_stopping hpcai_loader frequent_validation
sized_stream asynchronous"""

ONE_RANK = """accumulation_schedule torchdata_shuffle rare_validation no_validation
manual_optimization bf16 limited_batches workers persistent_workers two_loaders reloads
shuffle weights_only linked_last on_exception logger batch_start stream torchdata_workers
epoch_start swa plateau_of_training rare_reloads no_last versioned_folder own_loader"""

CURES = {
    "plain_loader": "hpcai.torch.data.StatefulDataLoader(",
    "with_time": "--signal-seconds",
    "stream": "__len__",
    "torchdata_workers": "hpcai.torch.data.StatefulDataLoader(",
    "epoch_start": "on_train_batch_start",
    "swa": "--signal-seconds",
    "plateau_of_training": "Monitor a metric of validation_step",
    "rare_reloads": "reload_dataloaders_every_n_epochs=1",
    "no_last": "save_last=True",
    "versioned_folder": 'ModelCheckpoint("checkpoints"',
}
"""The set-ups that are warned of. All others must be equal, and get no warning."""

SET_UPS = [
    *(pytest.param(name, 2, marks=pytest.mark.promise) for name in PROMISED.split()),
    *((name, 2) for name in TWO_RANKS.split()),
    *((name, 1) for name in ONE_RANK.split()),
]


def launch(ranks, folder, names):
    options = {"program": ("-m", "hpcai.torch"), "limit": 600, "OMP_NUM_THREADS": "1"}
    for phase in ("preempt", "resume"):
        code, _, err = command.run(ranks, PROGRAM, folder, phase, *names, **options)
        assert code == 0, err[-4000:]


@pytest.fixture
def row(request):
    """The folder of the case's set-up, with a cell for each step of a signal."""
    return shared_launch.folder_of_case(request, launch)


def texts(cell, kind):
    return [path.read_text() for path in sorted(cell.glob(f"*.{kind}"))]


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("name, ranks", SET_UPS)
def test_a_set_up_is_equal_after_a_restart_or_was_warned_of(row, name, ranks):
    """Compare each rank's samples, learning rates, validations and weights."""
    undisturbed, *cells = sorted(row.iterdir(), key=lambda cell: int(cell.name))
    expected = texts(undisturbed, "trace")
    assert len(expected) == ranks
    assert "weights" in expected[0]
    equal = [texts(cell, "trace") == expected for cell in cells]
    said = "".join(texts(undisturbed, "said"))
    print(f"{name}: {sum(equal)} of {len(equal)} equal", "and warned" * bool(said))

    has_time = name == "with_time"
    preemptions = sum("preempted: saved" in "".join(texts(cell, "said")) for cell in cells)
    assert preemptions == len(cells) - (3 if has_time else 1)  # the last ones finish
    if name in CURES:
        assert said.startswith("step 1: warning:")
        assert CURES[name] in said
    else:
        assert not said
    if has_time or name not in CURES:
        assert all(equal), equal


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
