"""Metrics: no step that a checkpoint has is missing in them, and a full disk does not end the run."""

import json
import os
from pathlib import Path

import pytest

from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.common import strict_json
from hpcai.errors import CheckpointError
from hpcai.monitor.steps import MetricsFile
from hpcai.run import saving
from hpcai.run.job import Job
from hpcai.run.queue import signals
from hpcai.run.settings import RunSettings
from hpcai.strategies.strategy import StepReport
from hpcai.train.history import Progress
from hpcai.train.loop import fit
from hpcai.train.reporting.reporter import Reporter
from tests.support import owned
from tests.support.train.loop import options, train
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")


def steps(path):
    return [json.loads(line)["step"] for line in path.read_text().splitlines()]


def begun(path, after_step=0):
    metrics = MetricsFile(path, after_step)
    metrics.open()
    return metrics


def test_resuming_keeps_the_complete_lines_up_to_its_step(tmp_path):
    path = tmp_path / "m.jsonl"
    path.write_text('{"step": 1}\n{"step": 2}\n{"step": 3}\n{"ste')
    metrics = begun(path, after_step=2)
    assert steps(path) == [1, 2]
    metrics.write({"step": 3})
    metrics.close()
    metrics.close()
    assert steps(path) == [1, 2, 3]
    path.write_text('{"step": 1}\n{"step": 2}\n{"ste')
    begun(path, after_step=5).close()
    assert steps(path) == [1, 2]
    begun(path).close()
    assert path.read_text() == ""


def test_steps_that_a_checkpoint_has_are_in_the_metrics_before_it(tmp_path, monkeypatch):
    flushed = []
    real = saving.Saver.save

    def save(self, state, step):
        if self.comm.rank == 0:
            flushed.append((step, steps(tmp_path / "run" / "metrics.jsonl")))
        real(self, state, step)

    monkeypatch.setattr(saving.Saver, "save", save)
    train(2, options(tmp_path, "--steps", "6", "--checkpoint-steps", "3"))
    assert flushed == [(3, [1, 2, 3]), (6, [1, 2, 3, 4, 5, 6])]


def test_lines_that_could_not_be_written_follow_later_with_one_warning(tmp_path, capsys):
    metrics = begun(tmp_path / "m.jsonl")
    real = metrics._file

    class Full:
        left = 5
        fileno = real.fileno
        close = real.close

        def write(self, content):
            if not self.left:
                raise OSError(28, os.strerror(28))
            written = real.write(content[: self.left])
            self.left = 0
            return written

    metrics._file = Full()
    for step in range(3):
        metrics.write({"step": step})
        metrics.flush()
    metrics.close()
    assert steps(tmp_path / "m.jsonl") == [0, 1, 2]
    assert capsys.readouterr().err.count("warning") == 1


@pytest.mark.skipif(
    os.geteuid() != 0 or not Path("/proc/mounts").exists(),
    reason="mounts a small file system: needs root",
)
def test_a_run_whose_disk_is_full_goes_on_to_its_end(tmp_path, capsys, monkeypatch):
    with owned.disk(tmp_path, "512k") as disk:
        if disk is None:
            pytest.skip("mount is not allowed here")
        monkeypatch.setattr("hpcai.monitor.steps.FLUSH_S", 0.0)
        flags = ["--hidden", "16", "--batch", "16", "--checkpoint-steps", "0"]
        train(2, options(disk, *flags, "--steps", "5"))
        (disk / "filler").write_bytes(
            b"x" * (os.statvfs(disk).f_bavail * os.statvfs(disk).f_frsize)
        )
        # as with a quota, which shows only in a write
        monkeypatch.setattr(LocalStore, "free_bytes", lambda store: None)
        capsys.readouterr()
        chosen = options(disk, *flags, "--steps", "100", "--resume", "auto")
        calls = []
        real = saving.Saver.save
        monkeypatch.setattr(
            saving.Saver,
            "save",
            lambda saver, state, step: calls.append(step) or real(saver, state, step),
        )

        def program(comm):
            with pytest.raises(
                CheckpointError,
                match="step-000000100 could not be written: .*No space left on device",
            ):
                fit(chosen, comm)

        threads.run(2, program)
        assert max(calls) == 100
        warnings = [
            line
            for line in capsys.readouterr().err.splitlines()
            if "metrics.jsonl cannot be written" in line
        ]
        assert len(warnings) == 1
        (disk / "filler").unlink()
        train(2, chosen)
        assert steps(disk / "run" / "metrics.jsonl") == list(range(1, 101))


def reporter(tmp_path, comm, chosen, step):
    """One that has seen no step."""
    data = load(chosen, comm)
    progress = Progress(step, [{"step": step, "loss": 1.0, "test_loss": 1.0, "test_accuracy": 0.5}])
    run = Job(comm, RunSettings(tmp_path / "run"))
    run.step = step
    replica = new_replica(chosen, data, comm)
    return Reporter(run, replica.settings, replica, progress)


def test_a_rank_that_became_the_first_after_the_last_step_writes_a_summary_of_its_own(
    tmp_path, capsys
):
    chosen = options(tmp_path, "--hidden", "16")
    (tmp_path / "run").mkdir()
    path = tmp_path / "run" / "summary.json"
    path.write_text('{"steps": 20}')

    def program(comm):
        late = reporter(tmp_path, comm, chosen, 23)
        late.open()
        return late.finish([], b"", {"threads": [1]})["steps"]

    assert threads.run(1, program) == [23]
    assert "nothing was left" not in capsys.readouterr().err
    path.write_text('{"steps": 23, "own": true}')

    def went_on(comm):
        late = reporter(tmp_path, comm, chosen, 23)
        late.first_step = 20  # this run made steps, though this rank has no reports of them
        late.open()
        return late.finish([], b"", {"threads": [1]})

    assert "own" not in threads.run(1, went_on)[0]
    assert json.loads(path.read_text())["steps"] == 23


@pytest.mark.parametrize("tail_bytes", [1, 20, 1 << 16])
@pytest.mark.parametrize(
    "existing, after_step, expected_steps",
    [
        ('{"step": 1}\n{"step": 2}\n{"ste', 5, [1, 2, 3, 4, 5]),  # the last line was cut short
        ('{"step": 1}\n{"step": 2}\n{"step": 3}\n{"step": 4}\n{"step": 5}\n', 5, [1, 2, 3, 4, 5]),
        # step 5 is to be made again
        ('{"step": 1}\n{"step": 2}\n{"step": 3}\n{"step": 4}\n{"step": 5}\n', 4, [1, 2, 3, 4]),
        ('{"step": 1}\n{"step": 2}', 5, [1, 2, 3, 4, 5]),  # whole, but for the end of the line
        ('{"step": 1}\n\0\0\0\n\r[]\n', 5, [1, 2, 3, 4, 5]),
        ("", 5, [2, 3, 4, 5]),  # what nobody keeps any more is lost
        ("nothing", 5, [2, 3, 4, 5]),
    ],
)
def test_a_new_first_rank_writes_the_lines_that_the_file_lacks(
    tmp_path, monkeypatch, existing, after_step, expected_steps, tail_bytes
):
    monkeypatch.setattr("hpcai.monitor.steps.TAIL_BYTES", tail_bytes)
    path = tmp_path / "m.jsonl"
    path.write_text(existing)
    metrics = MetricsFile(
        path, after_step, backlog=[{"step": step} for step in range(2, after_step + 1)]
    )
    metrics.flush()
    assert steps(path) == expected_steps
    metrics.write({"step": after_step + 1})
    metrics.close()
    assert steps(path) == [*expected_steps, after_step + 1]


def test_the_backlog_waits_too_while_the_disk_is_full(tmp_path, capsys):
    path = tmp_path / "folder" / "m.jsonl"
    path.parent.write_text("a file where the folder should be")
    metrics = MetricsFile(path, 2, backlog=[{"step": 1}, {"step": 2}])
    metrics.write({"step": 3})
    metrics.flush()
    path.parent.unlink()
    path.parent.mkdir()
    path.write_text('{"step": 1}\n')
    metrics.close()
    assert steps(path) == [1, 2, 3]
    assert capsys.readouterr().err.count("warning") == 1


def test_ranks_keep_the_last_steps_until_they_are_the_first(tmp_path, monkeypatch):
    """Rank 0 dies with all its lines in memory."""
    monkeypatch.setattr("hpcai.monitor.steps.FLUSH_S", 1e9)
    chosen = options(tmp_path, "--hidden", "16")
    reporters = {}

    def program(comm):
        own_reporter = reporter(tmp_path, comm, chosen, 0)
        own_reporter.progress.step = 0
        if comm.rank == 0:
            own_reporter.open()
        for number in range(1, 4):
            own_reporter.step(number, 0.1, StepReport(3.0, 2, 1.0, 0.01, 0.001, signals.no_votes()))
            own_reporter.progress.step = number
        reporters[comm.rank] = own_reporter

    threads.run(2, program)
    assert steps(tmp_path / "run" / "metrics.jsonl") == []
    first = reporters[0]
    second = reporters[1]
    first.job.events._metrics._records.clear()
    first.job.events.close()
    second.job.switch_to(threads.alone(), 3)
    second.switch_ranks(second.replica, second.progress)
    assert steps(tmp_path / "run" / "metrics.jsonl") == [1, 2, 3]
    assert second.stats.steps == 3
    second.job.events.close()
    second.job.locks.close()


@pytest.mark.parametrize(
    "records",
    [
        [],
        [{"step": 1, "loss": 0.1, "100%d": -1e-300}, {"step": 2, 'a"}, {"é': 1e22}],
        [{"step": 1, "loss": 1e308}, {"step": 2, "loss": 1e308}],
        [{"step": 1, "loss": float("inf")}, {"step": 2, "loss": float("-inf")}],
        [{"step": 1, "loss": None, "skipped": True}],
    ],
)
def test_many_lines_are_written_as_single_ones_are(tmp_path, records):
    file = MetricsFile(tmp_path / "m.jsonl", after_step=0)
    for record in records:
        file.write(record)
    file.close()
    assert file.path.read_text().splitlines() == [strict_json.dumps(record) for record in records]
