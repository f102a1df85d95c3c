"""Slow is not stalled: loading is waited for while it makes progress.

Work here lasts for a number of heartbeats, not seconds.
"""

import contextlib
import threading

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import heartbeat, timeouts
from hpcai.comm.work_group import WorkGroup
from hpcai.common import log, progress
from hpcai.data import safe_files, sources
from hpcai.data.loading.storage import Storage
from hpcai.data.loading.survey import find_broken
from hpcai.errors import DataError, StallError, UsageError
from hpcai.train.setup.data import broadcast_dataset
from tests.data.loading import files as written
from tests.support import command

LIMIT_S = 60


class Lines(list):
    """The progress lines, of which each meeting prints one."""

    def __init__(self):
        self.changed = threading.Condition()

    def add(self, line):
        with self.changed:
            self.append(line)
            self.changed.notify_all()

    def await_more(self, count=2):
        wanted = len(self) + count
        with self.changed:
            assert self.changed.wait_for(lambda: len(self) >= wanted, LIMIT_S)


@pytest.fixture
def lines(monkeypatch):
    printed = Lines()
    monkeypatch.setattr(log, "notice", printed.add)
    monkeypatch.setattr(progress, "FIRST_LINE_S", 0)
    monkeypatch.setattr(progress, "MAX_LINE_INTERVAL_S", 0)
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.002)
    monkeypatch.setattr(heartbeat, "MAX_PAUSE_S", 0.002)
    monkeypatch.setattr(heartbeat, "CANCEL_S", LIMIT_S)
    return printed


@pytest.fixture(params=[True, False], ids=["any thread calls", "funneled"])
def serves_threads(request, monkeypatch):
    monkeypatch.setattr(ThreadTransport, "serves_threads", lambda self: request.param)
    return request.param


def test_short_work_costs_one_vote_and_prints_nothing(monkeypatch, capsys):
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", LIMIT_S)

    def program(comm):
        before = comm.calls
        WorkGroup(comm).on_all(int)
        return comm.calls - before

    assert threads.run(2, program) == [1, 1]
    assert not capsys.readouterr().err


@pytest.mark.parametrize("size", [1, 3])
def test_a_data_set_loads_on_the_callers_thread_while_the_ranks_meet(
    size, lines, serves_threads, tmp_path
):
    (tmp_path / "a").write_bytes(bytes(100))

    def load():
        safe_files.read_bytes(tmp_path / "a")
        lines.await_more()
        return sources.digits()._replace(name=threading.current_thread().name)

    names = threads.run(
        size, lambda comm: broadcast_dataset(comm, load, function="--data mine").name
    )
    assert set(names) == {"rank 0" if serves_threads or size == 1 else "hpcai slow work"}
    assert lines[-1].endswith(" read, rank 0 waits for --data mine")


@pytest.mark.parametrize("cache", [True, False])
def test_the_ranks_meet_during_each_listing_and_read_of_a_loader(
    cache, lines, tmp_path, monkeypatch
):
    source = written.parquet(tmp_path, [5, 6])

    def slowed(method):
        def slow(*arguments, **named):
            lines.await_more()
            return method(*arguments, **named)

        return slow

    for name in ("find", "read"):
        monkeypatch.setattr(Storage, name, slowed(getattr(Storage, name)))

    def program(comm):
        loader = hpcai.data.loader(source, 4, comm, cache=cache, skip_broken=True)
        assert not find_broken(loader.feed.index, loader.feed.ranks)[0]
        return [number for batch in loader for number in batch["id"].tolist()]

    first, second = threads.run(2, program)
    assert sorted(first + second) == list(range(11))


@pytest.mark.parametrize("sign", ["none", "bytes", "cpu", "function"])
def test_only_work_without_a_sign_of_progress_stalls(sign, lines, serves_threads, monkeypatch):
    released = threading.Event()
    began = threading.Event()
    ping = threading.Semaphore(0)
    pong = threading.Semaphore(0)
    monkeypatch.setattr(WorkGroup, "_timeout_s", lambda self: 0.05)
    # a late meeting counts as one heartbeat, so a stall takes 25 of them
    monkeypatch.setattr(timeouts, "SUSPENDED_S", 0)

    def after_meeting(line):
        assert began.wait(LIMIT_S)
        lines.append(line)
        if sign != "none" and len(lines) > 50:
            released.set()
        if sign == "bytes":
            progress.advance(1)
        if sign == "cpu" and len(lines) <= 50:
            ping.release()
            assert pong.acquire(timeout=LIMIT_S)

    def read():
        with progress.waiting_for("mine") if sign == "function" else contextlib.nullcontext():
            began.set()
            for _ in range(50 if sign == "cpu" else 0):
                assert ping.acquire(timeout=LIMIT_S)
                pong.release()
            released.wait(LIMIT_S)

    def program(comm):
        try:
            WorkGroup(comm).on_all(read if comm.rank else int)
        except StallError as error:
            # a busy machine has delayed the work's end
            is_late = released.is_set() and sign != "none"
            released.set()
            return "" if is_late else str(error)
        return ""

    monkeypatch.setattr(log, "notice", after_meeting)
    for error in threads.run(2, program):
        assert bool(error) == (sign == "none")
        assert not error or "made no progress in loading the data" in error


def test_an_error_cancels_the_work_of_the_others(lines, serves_threads):
    def fail():
        raise DataError("broken")

    def read():
        for _ in range(10_000):
            lines.await_more(1)
            with contextlib.suppress(Exception):
                progress.advance()
        pytest.fail("not canceled")

    def program(comm):
        ranks = WorkGroup(comm)
        with pytest.raises(DataError, match="broken"):
            ranks.on_all(fail if comm.rank == 1 else read)
        ranks.on_all(progress.advance)

    threads.run(3, program)


def test_the_work_may_not_call_collectives():
    def program(comm):
        with pytest.raises(UsageError, match="barrier while the loading of data"):
            WorkGroup(comm).on_root(comm.barrier)
        comm.barrier()

    threads.run(2, program)


FUNCTIONS = """
import ctypes, os, signal, time
import numpy as np

def slow():
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # only the main thread may
    time.sleep(4)
    ctypes.PyDLL(None).sleep(7)  # holds the GIL
    return np.eye(40, dtype="f4"), np.arange(40) % 2

def frozen():
    os.kill(os.getpid(), signal.SIGSTOP)
"""


@command.needs_mpirun
@pytest.mark.parametrize(
    "function, timeout_s, code, words",
    [("slow", 5, 0, "waits for --data"), ("frozen", 3, 1, "0: frozen")],
)
def test_a_users_function_is_waited_for_while_its_process_lives(
    function, timeout_s, code, words, tmp_path
):
    (tmp_path / "mine.py").write_text(FUNCTIONS)
    flags = (
        "--stall-timeout",
        timeout_s,
        "--steps",
        1,
        "--batch",
        8,
        "--model",
        "softmax",
        "--run-dir",
        tmp_path / "run",
    )
    exit_code, _, errors = command.run(2, "--data", f"{tmp_path}/mine.py:{function}", *flags)
    assert exit_code == code, errors
    assert words in errors
