"""The line that says how far a run is: on a terminal one that is drawn again, elsewhere plain lines
now and then.
"""

import fcntl
import os
import re
import struct
import subprocess
import sys
import termios
from types import SimpleNamespace
from unittest import mock

import pytest

from hpcai.common import linux
from hpcai.run import progress_line
from hpcai.run.progress_line import ProgressLine, columns, terminal


@pytest.fixture
def screen(monkeypatch):
    """A terminal of 100 columns, which stderr is, without a launcher: (its other end, its end
    here).
    """
    for name in (
        "PMI_RANK",
        "OMPI_COMM_WORLD_RANK",
        "SLURM_PROCID",
        "SLURM_JOB_ID",
        "PBS_ENVIRONMENT",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(progress_line, "REDRAW_S", 0.0)
    far, near = os.openpty()
    resize(near, 100)
    with os.fdopen(near, "w") as stderr:
        # pytest sets sys.stderr itself
        monkeypatch.setattr(progress_line, "sys", SimpleNamespace(stderr=stderr))
        yield far, near
    os.close(far)


def resize(handle, width):
    fcntl.ioctl(handle, termios.TIOCSWINSZ, struct.pack("HHHH", 24, width, 0, 0))


def seen(screen):
    """All that was written since the last call."""
    far, near = screen
    os.write(near, b"$")
    output = b""
    while not output.endswith(b"$"):
        output += os.read(far, 1 << 16)
    return output.decode().removesuffix("$")


def rate():
    return 12345.0


def test_on_a_terminal_one_line_is_drawn_again_and_never_deleted_first(screen):
    line = ProgressLine(100, 50, "samples")
    line.show(1, {"loss": 0.5}, rate)
    line.show(26, {"loss": 0.25}, rate)
    drawn = seen(screen).split("\r")[1:]
    assert len(drawn) == 2
    assert all(
        frame.endswith("\x1b[K") and frame.count("\x1b") == 1 and "\n" not in frame
        for frame in drawn
    )
    assert re.fullmatch(
        r" 26%\|####+\.+\| epoch 1/2, step 26/100, [\d:]+ left, loss 0\.25, 12,345 samples/s",
        drawn[1][:-3],
    )
    assert "? left" in drawn[0]


def test_it_is_as_wide_as_the_terminal_is_now(screen):
    line = ProgressLine(100, 50, "samples")
    for width in (200, 80, 40, 10, 2):
        resize(screen[1], width)
        line.show(50, {"loss": 0.5}, rate)
        assert len(seen(screen).strip("\r").removesuffix("\x1b[K")) < width


def test_drawing_starts_no_thread_and_no_multiprocessing():
    program = (
        "import sys, threading; from hpcai.run import progress_line; progress_line.LINE_S = 0;"
        "progress_line.ProgressLine(2, 0, 'steps').show(1, {}, lambda: 1);"
        "print(threading.active_count(), 'multiprocessing.synchronize' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("1 False\n", "step 1/2, ? left, 1 steps/s\n")


def test_a_permanent_line_replaces_the_progress_line_and_closing_erases_it(screen):
    line = ProgressLine(100, 50, "samples")
    line.show(1, {"loss": 0.5}, rate)
    line.print("epoch 1")
    line.close()
    assert seen(screen).endswith("\repoch 1\x1b[K\r\n")
    line.show(2, {"loss": 0.5}, rate)
    line.close()
    line.close()
    assert seen(screen).endswith("\x1b[K\r\x1b[K")


@pytest.mark.parametrize(
    "name, value",
    [("TERM", "dumb"), ("TERM", None), ("SLURM_JOB_ID", "7"), ("PBS_ENVIRONMENT", "PBS_BATCH")],
)
def test_a_dumb_terminal_and_a_batch_job_get_plain_lines(screen, monkeypatch, name, value):
    monkeypatch.delenv(name, raising=False) if value is None else monkeypatch.setenv(name, value)
    monkeypatch.setattr(progress_line, "LINE_S", 0.0)
    line = ProgressLine(100, 50, "samples")
    line.show(1, {"loss": 0.5}, rate)
    line.close()
    assert seen(screen) == "epoch 1/2, step 1/100, ? left, loss 0.5, 12,345 samples/s\r\n"


def test_a_pipe_gets_a_plain_line_now_and_then(monkeypatch, capsys):
    monkeypatch.setenv("TERM", "xterm")
    line = ProgressLine(100, 50, "samples")
    for step in range(1, 100):
        line.show(step, {"loss": 0.5}, rate)
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(progress_line, "LINE_S", 0.0)
    line.show(100, {"loss": 0.5}, rate)
    (printed,) = capsys.readouterr().err.splitlines()
    assert printed.startswith("epoch 2/2, step 100/100, 00:00 left, loss 0.5")


def test_under_a_launcher_its_terminal_counts(screen, monkeypatch):
    monkeypatch.setenv("PMI_RANK", "0")
    monkeypatch.setenv("PMI_SIZE", "2")
    sleeper = subprocess.Popen(["sleep", "60"], stderr=screen[1])
    try:
        monkeypatch.setattr(progress_line, "_launcher_pid", lambda: sleeper.pid)
        watched = terminal()
        assert isinstance(watched, str)
        assert columns(watched) == 100
        # whose stderr is no terminal
        monkeypatch.setattr(progress_line, "_launcher_pid", os.getpid)
        assert os.isatty(2) or terminal() is None
    finally:
        sleeper.kill()
        sleeper.wait()


def test_the_rate_is_computed_only_when_the_line_is_drawn(capsys):
    def never():
        raise AssertionError

    ProgressLine(100, 50, "samples").show(1, {"loss": 0.5}, never)


def test_the_time_that_is_left_is_that_of_steps_since_the_start(screen, monkeypatch):
    clock = iter([0, 10, 15])
    monkeypatch.setattr(progress_line, "perf_counter", lambda: float(next(clock)))
    line = ProgressLine(1100, 100, "samples")  # a run that was resumed after step 1,000
    line.show(1001, {"loss": 0.5}, rate)
    line.show(1011, {"loss": 0.5}, rate)  # 10 steps in 5 s, so the other 89 take 44 s
    assert "00:44 left" in seen(screen)


def test_a_terminal_that_is_gone_has_80_columns(tmp_path):
    assert progress_line.columns(str(tmp_path / "gone")) == 80


def test_a_terminal_without_a_width_has_80_columns_and_is_closed_again(screen):
    resize(screen[1], 0)
    with mock.patch.object(os, "close", wraps=os.close) as close:
        assert columns(screen[1]) == columns(os.ttyname(screen[1])) == 80
    close.assert_called()


@pytest.mark.parametrize(
    "steps, per_epoch, step, values, per_s, text",
    [
        (None, 5, 1234, [], 9.5, "step 1234, 9.5"),
        (
            None,
            0,
            1,
            [0.123456, -100, 1e15, float("nan"), 7],
            1,
            "a 0.12346, b -100, c 1e+15, d nan, 1",
        ),
        (11, 5, 5, [], 150, "epoch 1/3, step 5/11, ? left, 150"),
        (11, 5, 6, [], 150, "epoch 2/3, step 6/11, ? left, 150"),
        (11, 0, 12, [], 150, "step 12/?, ? left, 150"),  # the steps of epochs are an estimate
    ],
)
def test_the_fields_of_a_line(monkeypatch, capsys, steps, per_epoch, step, values, per_s, text):
    monkeypatch.setattr(progress_line, "LINE_S", 0.0)
    named = dict(zip("abcde", values, strict=False))
    ProgressLine(steps, per_epoch, "rows").show(step, named, lambda: per_s)
    assert capsys.readouterr().err.endswith(f"{text} rows/s\n")


@pytest.mark.parametrize(
    "names, launcher", [(["srun", "a) b", "mpiexec.hydra"], 1), (["sh", "mpirun"], 2), (["sh"], 0)]
)
def test_the_launcher_is_the_topmost_among_the_ancestors(tmp_path, monkeypatch, names, launcher):
    for pid, name in enumerate(names, 1):  # in a container the launcher may be process 1
        folder = tmp_path / f"proc/{pid}"
        folder.mkdir(parents=True)
        (folder / "stat").write_text(f"{pid} ({name}) S {pid - 1}{' 0' * 20}\n")
        (folder / "comm").write_text(name)
    read = linux.read
    monkeypatch.setattr(linux, "read", lambda path: read(f"{tmp_path}{path}"))
    monkeypatch.setattr(os, "getppid", lambda: pid)
    assert progress_line._launcher_pid() == launcher
