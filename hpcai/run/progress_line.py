"""The progress line, which shows how far a run is.

tqdm formats the line, but no `tqdm` object draws it: such an object starts a thread and a
multiprocessing lock, takes a rank's stderr for the user's terminal, and blocks on a full pipe.
"""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Callable, Mapping
from time import perf_counter

from hpcai.comm.launch import processes
from hpcai.comm.launch.launcher import launch
from hpcai.common.batch_job import batch_job
from hpcai.common.integers import ceil_div
from hpcai.common.output import ignoring_write_errors

REDRAW_S = 0.1
"""The seconds between two updates on a terminal. Drawing in every step would slow short steps."""

LINE_S = 10.0
"""The seconds between two lines without a terminal. It is long, since each line stays in a log."""

LAUNCHER_NAMES = ("mpirun", "mpiexec", "prterun", "orterun", "srun")

DEFAULT_COLUMNS = 80

MAX_VALUES = 4
"""How many of a run's logged values the line shows: those that were logged first."""


class ProgressLine:
    """The progress of a run on stderr.

    On a terminal one line is redrawn; elsewhere a plain line is added every ten seconds.

    Args:
        steps: the steps of the whole run; None if that is unknown.
        steps_per_epoch: 0 without epochs.
        unit: what the rate counts, such as "samples".
    """

    def __init__(self, steps: int | None, steps_per_epoch: int, unit: str):
        self.unit = unit
        self.steps = steps
        self.steps_per_epoch = steps_per_epoch
        self.epochs = ceil_div(steps, steps_per_epoch) if steps and steps_per_epoch else 0
        self.terminal = terminal()
        self.drawn = perf_counter()
        self.is_visible = False
        self._first: tuple[int, float] | None = None  # the number and end time of the first step

    def show(self, step: int, values: Mapping[str, float], rate: Callable[[], float]) -> None:
        """Show the progress after step number `step` (from 1), if the next update is due.

        `rate()` returns the units per second. It is a function so that steps which draw nothing do
        not pay for computing the rate.
        """
        now = perf_counter()
        if self._first is None:
            # The first step compiles or loads kernels, so its time does not predict the others.
            self._first = step, now
        interval_s = LINE_S if self.terminal is None else REDRAW_S
        if now - self.drawn < interval_s:
            return
        self._write(self._format(step, values, rate(), now))
        self.drawn = now

    def print(self, text: str) -> None:
        """Print a permanent line in place of the progress line, so that the two do not mix."""
        self._write(text, permanent=True)

    def close(self) -> None:
        """Erase the progress line, so that later output starts on a clean line.

        The next update draws the line again.
        """
        # Without a terminal the line is never visible, and erasing would add an empty line.
        if self.is_visible:
            self._write("")
            self.is_visible = False

    def _format(self, step: int, values: Mapping[str, float], rate: float, now: float) -> str:
        """Return the line: a bar on a terminal, then epoch, step, time left, values and rate.

        A narrow terminal cuts the end, so the most important fields come first.
        """
        from tqdm import tqdm  # here, so that only a rank that draws pays for the import

        layout = "step {n_fmt}{postfix}"
        if self.steps:
            layout = "step {n_fmt}/{total_fmt}, {remaining} left{postfix}"
        if self.epochs:
            # `step` counts from 1, so an epoch's last step must still show that epoch.
            epoch = min(self.epochs, (step - 1) // self.steps_per_epoch + 1)
            layout = f"epoch {epoch}/{self.epochs}, {layout}"
        width = None
        if self.terminal is not None:
            # The width is read at each update, since the user may resize the terminal. A line that
            # fills the last column may wrap, and "\r" returns only within one row.
            width = max(1, columns(self.terminal) - 1)
            if self.steps:
                layout = "{percentage:3.0f}%|{bar}| " + layout
        shown = itertools.islice(values.items(), MAX_VALUES)
        fields = [f"{name} {value:.5g}" for name, value in shown]
        # Slow steps need decimals, or their rate would show as 0.
        rate_text = f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"
        fields.append(f"{rate_text} {self.unit}/s")
        # Only this start's steps predict the time left, since a resume spent no time on the others.
        assert self._first is not None
        first_step, first_time = self._first
        return tqdm.format_meter(
            n=step,
            total=self.steps,
            initial=first_step,
            elapsed=now - first_time,
            ncols=width,
            ascii=".#",
            bar_format=layout,
            postfix=", ".join(fields),
        )

    def _write(self, text: str, permanent: bool = False) -> None:
        """Write a line to stderr; on a terminal the next one replaces it, unless `permanent`."""
        if self.terminal is None:
            text += "\n"
        else:  # write over the former text and erase the rest of it; erasing first would flicker
            text = f"\r{text}\x1b[K"
            if permanent:
                text += "\n"
            self.is_visible = not permanent
        # A closed pipe or a full disk under the log must not end the training.
        with ignoring_write_errors("stderr"):
            sys.stderr.write(text)
            sys.stderr.flush()


def terminal() -> int | str | None:
    """Return the terminal on which a user watches the run, as a descriptor or a path, or None.

    Under a launcher a rank's own stderr is misleading: it may be a pipe although a user watches, or
    a terminal made by the launcher although the output goes to a file. So this function looks at
    the launcher's stderr. Nobody watches a batch job, and a dumb terminal cannot redraw a line.
    """
    if os.environ.get("TERM", "dumb") in ("dumb", "unknown") or not batch_job().is_interactive:
        return None
    if not launch().name:
        return sys.stderr.fileno() if sys.stderr.isatty() else None
    try:
        # With a launcher on another node the id is 0, which /proc lacks: then there is no terminal.
        path = f"/proc/{_launcher_pid()}/fd/2"
        return path if os.readlink(path).startswith(("/dev/pts/", "/dev/tty")) else None
    except OSError:
        return None


def columns(terminal: int | str) -> int:
    """Return the terminal's width in columns.

    Some terminals report a width of 0, and a terminal may be gone. Both get DEFAULT_COLUMNS.
    """
    try:
        if isinstance(terminal, int):
            return os.get_terminal_size(terminal).columns or DEFAULT_COLUMNS
        # The launcher's terminal must not become this rank's controlling one, nor block the open.
        handle = os.open(terminal, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
        try:
            return os.get_terminal_size(handle).columns or DEFAULT_COLUMNS
        finally:
            os.close(handle)
    except OSError:
        return DEFAULT_COLUMNS


def _launcher_pid() -> int:
    """Return the process id of this rank's topmost launcher; 0 if that runs on another node.

    The launcher's helper processes on this node may be between the launcher and the ranks. Only the
    topmost process has the stderr that the user has given to the command.
    """
    for pid in reversed(processes.ancestors(os.getppid())):
        # A prefix, since launchers also have names such as mpiexec.hydra and mpirun.openmpi.
        if processes.name(pid).startswith(LAUNCHER_NAMES):
            return pid
    return 0
