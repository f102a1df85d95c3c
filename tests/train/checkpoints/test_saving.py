"""The saver: when ranks wait, its state after a failure, and the retention of older checkpoints."""

import gc
import os
import signal
import threading
import time
import weakref

import pytest

from hpcai.checkpoint import format, local, naming, storage
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.remote import RemoteStore
from hpcai.checkpoint.worker import WriterThread, WriteTask
from hpcai.comm import threads
from hpcai.comm.watchdog import heartbeat
from hpcai.errors import CheckpointError, Preempted
from hpcai.run import saving
from hpcai.run.job import Job
from hpcai.run.queue import signals
from hpcai.train import loop
from hpcai.train.history import Progress
from hpcai.train.loop import fit
from tests.support.checkpoint.format import SMALL, failing, flipped
from tests.support.checkpoint.listing import list_checkpoints
from tests.support.collectives import in_place
from tests.support.command import wait_for
from tests.support.train import planned
from tests.support.train.loop import options, train
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")

fsspec = pytest.importorskip("fsspec")


def checkpoint_names(tmp_path, run="run"):
    return [path.name for path in list_checkpoints(tmp_path / run / "checkpoints")]


def steps(*numbers):
    return [naming.name_of(number) for number in numbers]


def test_resuming_an_older_checkpoint_sets_later_ones_aside(tmp_path, capsys):
    flags = ["--hidden", "16", "--checkpoint-steps", "3", "--keep-checkpoints", "9"]
    train(2, options(tmp_path, *flags, "--steps", "12"))
    older = str(tmp_path / "run" / "checkpoints" / naming.name_of(6))
    train(2, options(tmp_path, *flags, "--steps", "6", "--resume", older))
    assert checkpoint_names(tmp_path) == steps(3, 6, 9, 12), "nothing was done, so nothing is left"
    assert "set aside" not in capsys.readouterr().err
    train(2, options(tmp_path, *flags, "--steps", "7", "--resume", older))
    aside = tmp_path / "run" / "checkpoints" / "previous-1"
    assert f"2 later checkpoints were moved to {aside}" in capsys.readouterr().err
    assert checkpoint_names(tmp_path) == steps(3, 6, 7)
    assert LocalStore(aside).names() == steps(9, 12)
    train(2, options(tmp_path, *flags, "--steps", "8", "--resume", "auto"))
    assert checkpoint_names(tmp_path) == steps(3, 6, 7, 8)
    assert len((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()) == 8
    train(2, options(tmp_path, *flags, "--steps", "13", "--resume", str(aside), run="other"))
    assert checkpoint_names(tmp_path, "other") == steps(13)


def test_later_checkpoints_are_set_aside_on_a_url_too(tmp_path):
    url = f"memory://{tmp_path}/there"
    flags = [
        "--hidden",
        "16",
        "--checkpoint-steps",
        "3",
        "--keep-checkpoints",
        "9",
        "--checkpoint-dir",
        url,
    ]
    train(2, options(tmp_path, *flags, "--steps", "9"))
    train(2, options(tmp_path, *flags, "--steps", "5", "--resume", f"{url}/{naming.name_of(3)}"))
    assert storage.open_store(url).names() == steps(3, 5)
    assert storage.open_store(f"{url}/previous-1").names() == steps(6, 9)
    assert format.read(f"{url}/previous-1/{naming.name_of(9)}")[0] == 9


@pytest.mark.parametrize("spoken", [(signals.WRITTEN,), (signals.FAILED,)])
def test_a_checkpoint_is_committed_in_the_step_in_which_all_have_voted(tmp_path, spoken):
    def program(comm):
        chosen = options(tmp_path, "--hidden", "16")
        replica = new_replica(chosen, load(chosen, comm), comm)
        saver = saving.Saver(comm, storage.open_store(tmp_path / "there"), 2, replica.votes)
        saver.save(planned.replica_state(chosen, replica, Progress(5)), 5)
        counted = signals.no_votes()
        for _ in range(2):  # so many have spoken before this step
            saver.process_votes(counted)
            assert saver._writing is not None
            assert LocalStore(tmp_path / "there").names() == []
            counted[list(spoken)] += 1
        saver.process_votes(counted)
        assert saver._writing is None
        assert saver.in_flight
        saver.process_votes(signals.no_votes())
        assert saver.in_flight
        counted[signals.COMMITTED] = 1
        if comm.rank == 0:
            wait_for(lambda: replica.votes[signals.COMMITTED])
        saver.process_votes(counted)
        assert not saver.in_flight
        saver.close()

    threads.run(2, program)
    assert LocalStore(tmp_path / "there").names() == steps(5)


@pytest.mark.parametrize("keep", [1, 2, 3])
def test_a_checkpoint_is_dropped_only_where_another_is_durable(tmp_path, monkeypatch, keep):
    """Whatever of what was done since the last sync a crash takes back."""
    place = tmp_path / "run" / "checkpoints"
    durable = set()
    dropped = []
    sync = local._sync_folder
    move = local._move

    def synced(path):
        sync(path)
        if path == place:
            durable.update(LocalStore(place).names())

    def moved(path, to):
        durable.discard(path.name)
        dropped.append(path.name)
        assert durable
        move(path, to)

    monkeypatch.setattr(local, "_sync_folder", synced)
    monkeypatch.setattr(local, "_move", moved)
    train(
        2,
        options(
            tmp_path,
            *SMALL,
            "--steps",
            "6",
            "--checkpoint-steps",
            "1",
            "--keep-checkpoints",
            str(keep),
        ),
    )
    assert checkpoint_names(tmp_path) == steps(*range(7 - keep, 7))
    assert dropped == steps(*range(1, 7 - keep))


def test_files_are_synced_before_their_folder_gets_its_name(tmp_path, monkeypatch):
    """Of a checkpoint that is written, and of those that are set aside."""
    place = LocalStore(tmp_path)
    synced = []
    monkeypatch.setattr(
        local, "_sync_folder", lambda path: synced.append((path.name, place.names()))
    )
    name = naming.name_of(1)
    place.write(name, "shard", memoryview(b"x"))
    place.commit(name, b"manifest")
    assert synced == [(f".writing-{name}", []), (tmp_path.name, [name])]
    synced.clear()
    place.set_aside([name])
    assert synced == [("previous-1", []), (tmp_path.name, [])]


def test_a_broken_checkpoint_is_not_counted_as_one_that_is_kept(tmp_path):
    flags = [*SMALL, "--keep-checkpoints", "2"]
    train(2, options(tmp_path, *flags, "--steps", "6"))
    place = tmp_path / "run" / "checkpoints"
    # an older one now, of a manifest that is whole
    (place / naming.name_of(6)).rename(place / naming.name_of(2))
    next((place / naming.name_of(2)).glob("*.safetensors")).unlink()
    (place / naming.name_of(1)).mkdir()
    (place / naming.name_of(1) / "manifest.json").write_text('{"format": "of another program"}')
    train(2, options(tmp_path, *flags, "--steps", "4", "--resume", "auto"))
    assert checkpoint_names(tmp_path) == steps(1, 2, 3, 4)
    train(2, options(tmp_path, *flags, "--steps", "5", "--resume", "auto"))
    assert checkpoint_names(tmp_path) == steps(1, 2, 4, 5)


def test_a_broken_newest_one_is_set_aside(tmp_path):
    flags = [*SMALL, "--keep-checkpoints", "2"]
    train(2, options(tmp_path, *flags, "--steps", "6"))
    flipped(
        tmp_path / "run" / "checkpoints" / naming.name_of(6) / "shard-00000-of-00001.safetensors",
        -100,
    )
    train(2, options(tmp_path, *flags, "--steps", "5", "--resume", "auto"))
    assert checkpoint_names(tmp_path) == steps(3, 5)
    assert (tmp_path / "run" / "checkpoints" / "previous-1" / naming.name_of(6)).exists()


def test_a_step_that_is_complete_is_not_written_again_after_a_recovery(tmp_path, monkeypatch):
    chosen = options(tmp_path, "--hidden", "16")
    url = f"memory://{tmp_path}/there"
    written = []
    real = RemoteStore.write
    monkeypatch.setattr(
        RemoteStore,
        "write",
        lambda self, name, *more: written.append(name) or real(self, name, *more),
    )

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        saver = saving.Saver(comm, storage.open_store(url), 2, replica.votes)
        saver.save(planned.replica_state(chosen, replica, Progress(5)), 5)
        saver.close()
        before = comm.on_root(lambda: len(written))
        saver = saver.for_new_group(comm)
        saver.save(planned.replica_state(chosen, replica, Progress(5)), 5)
        saver.close()
        assert comm.on_root(lambda: len(written)) == before
        assert comm.rank or saver.retention.last.endswith(naming.name_of(5))
        saver.save(planned.replica_state(chosen, replica, Progress(6)), 6)
        saver.close()

    threads.run(2, program)
    assert set(written) == set(steps(5, 6))
    assert storage.open_store(url).names() == steps(5, 6)


@pytest.mark.parametrize("fails", [False, True])
def test_the_votes_of_a_step_say_when_a_checkpoint_is_durable(tmp_path, monkeypatch, capsys, fails):
    """Nobody has to ask then. Of one that failed `finish` says why."""
    chosen = options(tmp_path, "--hidden", "16")
    real = LocalStore.commit

    def commit(self, *more):
        if fails:
            raise OSError(28, "No space left on device")
        return real(self, *more)

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        saver = saving.Saver(comm, storage.open_store(tmp_path / "there"), 2, replica.votes)
        saver.save(planned.replica_state(chosen, replica, Progress(5)), 5)
        counted = signals.no_votes()
        while saver.in_flight and not counted[signals.FAILED]:
            counted = in_place(comm.allreduce, replica.votes.copy())
            saver.process_votes(counted)
        calls = comm.calls
        assert bool(saver.finish()) == fails
        assert comm.calls == calls

    monkeypatch.setattr(LocalStore, "commit", commit)
    threads.run(2, program)
    assert LocalStore(tmp_path / "there").names() == ([] if fails else steps(5))
    assert ("No space left" in capsys.readouterr().err) == fails


class Slow(LocalStore):
    """A folder whose writes wait."""

    go = threading.Event()

    def write(self, name, file, content):
        assert Slow.go.wait(60)
        super().write(name, file, content)


@pytest.mark.slow
def test_a_new_saver_keeps_only_the_threads_of_the_old_one(tmp_path):
    chosen = options(tmp_path, "--hidden", "16")
    Slow.go.clear()

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        saver = saving.Saver(comm, Slow(tmp_path / "there"), 2, replica.votes)
        saver.save(planned.replica_state(chosen, replica, Progress(5)), 5)
        was = weakref.ref(saver)
        other = new_replica(chosen, load(chosen, comm), comm)
        gone = weakref.ref(replica)
        saver = saver.for_new_group(comm)
        replica = other
        gc.collect()
        assert (was(), gone()) == (None, None)
        Slow.go.set()
        saver.save(planned.replica_state(chosen, replica, Progress(6)), 6)
        saver.close()

    def alive():
        return sum(thread.name == "hpcai checkpoint" for thread in threading.enumerate())

    gc.collect()
    before = alive()
    threads.run(1, program)
    gc.collect()
    wait_for(lambda: alive() <= before)
    assert LocalStore(tmp_path / "there").names() == steps(6)


@pytest.mark.slow
@pytest.mark.parametrize("slow", ["write", "commit", "discard"])
def test_a_disk_that_is_slower_than_ranks_wait_for_each_other_is_waited_for(
    tmp_path, slow, monkeypatch
):
    real = getattr(LocalStore, slow)

    def slowly(self, name=None, *more):
        if slow != "write" or "shard-00000" in more[0]:
            time.sleep(1.5)
        return real(self, name, *more)

    chosen = options(tmp_path, "--hidden", "16", "--zero", "1")

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        comm.barrier()
        comm.set_timeout(1.0)
        saver = saving.Saver(comm, storage.open_store(tmp_path / "there"), 2, replica.votes)
        for step in (5, 6):
            saver.save(planned.replica_state(chosen, replica, Progress(step)), step)
        saver.close()

    monkeypatch.setattr(LocalStore, slow, slowly)
    threads.run(2, program)
    assert LocalStore(tmp_path / "there").names() == steps(5, 6)


@pytest.mark.parametrize(
    "vote, code", [(signals.LEAVE, signals.REQUEUE), (signals.INTERRUPT, signals.INTERRUPTED)]
)
def test_leaving_with_a_checkpoint_that_cannot_be_written_keeps_its_code(
    tmp_path, vote, code, monkeypatch, capsys
):
    failing(monkeypatch, 28, {4})
    real = Job.process_votes
    chosen = options(tmp_path, *SMALL, "--steps", "9")

    def late(run):
        real(run)
        if run.step == 3:
            run.votes[vote] = 1

    monkeypatch.setattr(Job, "process_votes", late)

    def program(comm):
        with pytest.raises(Preempted, match="Could not save step 4, so") as left:
            fit(chosen, comm)
        return left.value.exit_code

    assert threads.run(2, program) == [code, code]
    assert checkpoint_names(tmp_path) == steps(3)
    assert capsys.readouterr().err.count("hpcai: warning") == 1


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_a_signal_during_the_start_ends_the_run_after_a_step(tmp_path, monkeypatch, number):
    real = loop.resolve.prepare
    before = signal.getsignal(number)

    def prepare(*arguments):
        os.kill(os.getpid(), number)
        return real(*arguments)

    monkeypatch.setattr(loop.resolve, "prepare", prepare)
    for step in (1, 2):
        with pytest.raises(Preempted, match=rf"a checkpoint at step {step}\.") as left:
            fit(options(tmp_path, *SMALL, "--steps", "9", "--resume", "auto"), threads.alone())
        assert left.value.exit_code == 85
    assert signal.getsignal(number) == before
    monkeypatch.undo()
    assert (
        fit(options(tmp_path, *SMALL, "--steps", "9", "--resume", "auto"), threads.alone())["steps"]
        == 9
    )


def test_a_slow_disk_gets_one_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(heartbeat, "WARN_AFTER_S", 0.0)
    lines = []

    def slow():
        wait_for(lambda: lines.append(capsys.readouterr().err) or lines[-1])
        time.sleep(0.05)  # it is not said again

    def program(comm):
        saving._wait_for_tasks(comm, [WriterThread().begin(WriteTask(slow))] if comm.rank else [])

    threads.run(2, program)
    assert (
        "".join([*lines, capsys.readouterr().err]).count("checkpoints are still not on disk") == 1
    )


def test_a_run_whose_last_checkpoint_fails_ends_with_the_error_though_earlier_ones_are_complete(
    tmp_path, monkeypatch
):
    failing(monkeypatch, 28, {6})
    with pytest.raises(CheckpointError, match="step-000000006 could not be written"):
        train(2, options(tmp_path, *SMALL, "--steps", "6"))
    assert checkpoint_names(tmp_path) == steps(3)
