"""The progress line, which shows how far a run is."""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from time import perf_counter

from hpcai.comm.launch.launcher import launch
from hpcai.core.output import unfailing
from hpcai.core.text import duration

REDRAW_S, LINE_S = 0.1, 10.0
"""Seconds between two updates of the line on a terminal, and between two lines elsewhere."""

SHORTEST_BAR = 8
LONGEST_BAR = 40
GAP = "  "
USUAL_COLUMNS = 80

MAX_VALUES = 4
"""How many of a run's logged values the line shows: those that were logged first."""


class ProgressLine:
    """The progress of a run on stderr.

    On a terminal one line is redrawn; elsewhere a plain line is added every ten seconds.

    steps: of the whole run; None if that is unknown. steps_per_epoch: 0 without epochs. done: the
    steps before this start.
    """

    def __init__(self, steps: int | None, steps_per_epoch: int, done: int, unit: str):
        self.unit = unit
        self.steps = steps
        self.steps_per_epoch = steps_per_epoch
        self.epochs = -(-steps // steps_per_epoch) if steps and steps_per_epoch else 0
        self.terminal = terminal()
        self.drawn = perf_counter()
        self.is_visible = False
        self._first: tuple[int, float] | None = None

    def show(self, step: int, values: Mapping[str, float], rate: Callable[[], float]) -> None:
        """Show the progress after step number `step` (from 1), if the next update is due.

        rate: returns the units per second.
        """
        now = perf_counter()
        if self._first is None:
            # the first step compiles or loads kernels, so its time does not predict the others
            self._first = step, now
        if now - self.drawn < (LINE_S if self.terminal is None else REDRAW_S):
            return
        parts = self._parts(step, values, rate(), now)
        if self.terminal is None:
            self._write(GAP.join(parts))
        else:
            self._write(
                fit_line(parts, step / self.steps if self.steps else None, columns(self.terminal))
            )
        self.drawn = now

    def print(self, text: str) -> None:
        """Print a permanent line, which is not redrawn."""
        self._write(text, lasting=True)

    def close(self) -> None:
        """Erase the progress line."""
        if self.is_visible:
            self._write("")
            self.is_visible = False

    def _parts(self, step: int, values: Mapping[str, float], rate: float, now: float) -> list[str]:
        assert self._first is not None
        first, began = self._first
        parts = []
        if self.epochs:
            epoch = min(self.epochs, (step - 1) // self.steps_per_epoch + 1)
            parts.append(f"epoch {_padded_count(epoch, self.epochs)}")
        parts.append(f"step {_padded_count(step, self.steps)}" if self.steps else f"step {step:,}")
        parts += [
            f"{name} {_number(value)}"
            for name, value in itertools.islice(values.items(), MAX_VALUES)
        ]
        if self.steps:
            left = (
                "--:--"
                if step == first
                else duration((now - began) / (step - first) * (self.steps - step))
            )
            parts.append(f"{left} left")
        parts.append(f"{rate:,.0f} {self.unit}/s" if rate >= 10 else f"{rate:.2g} {self.unit}/s")
        return parts

    def _write(self, text: str, lasting: bool = False) -> None:
        if self.terminal is None:
            text += "\n"
        else:  # write over the former text and erase the rest of it; erasing first would flicker
            text = f"\r{text}\x1b[K" + ("\n" if lasting else "")
            self.is_visible = not lasting
        with unfailing("stderr"):
            sys.stderr.write(text)
            sys.stderr.flush()


def fit_line(parts: Sequence[str], done: float | None, width: int) -> str:
    """Return one line of less than `width` columns: as many of the first parts as fit, and before
    them a bar of the fraction `done`, if it fits.

    >>> fit_line(["epoch 1/2", "step 25/100", "loss 0.5"], 0.25, 45)
    '[##......]  epoch 1/2  step 25/100  loss 0.5'
    >>> fit_line(["epoch 1/2", "step 25/100", "loss 0.5"], 0.25, 30)
    'epoch 1/2  step 25/100'
    """
    shown = list(parts)
    available = width - 1
    while len(shown) > 1 and len(GAP.join(shown)) > available:
        shown.pop()
    text = GAP.join(shown)[: max(0, available)]
    bar = min(LONGEST_BAR, available - len(text) - len(GAP) - 2)
    if done is None or bar < SHORTEST_BAR:
        return text
    filled = int(bar * done)
    return f"[{'#' * filled}{'.' * (bar - filled)}]{GAP}{text}"


def terminal() -> int | str | None:
    """Return the terminal, as a descriptor or a path, on which a user watches the progress line;
    None if there is none.

    Under a launcher a rank's own stderr is misleading: it may be a pipe although a user watches, or
    a terminal made by the launcher although the output goes to a file. So this function looks at
    the launcher's stderr. Nobody watches a batch job, and a dumb terminal cannot redraw a line.
    """
    in_slurm_batch = "SLURM_JOB_ID" in os.environ and "SLURM_PTY_PORT" not in os.environ
    in_pbs_batch = os.environ.get("PBS_ENVIRONMENT") == "PBS_BATCH"
    if os.environ.get("TERM", "dumb") in ("dumb", "unknown") or in_slurm_batch or in_pbs_batch:
        return None
    if not launch().name:
        return sys.stderr.fileno() if sys.stderr.isatty() else None
    try:
        path = f"/proc/{_launcher_pid()}/fd/2"
        return path if os.readlink(path).startswith(("/dev/pts/", "/dev/tty")) else None
    except OSError:
        return None


def columns(terminal: int | str) -> int:
    """Return the terminal's width in columns."""
    try:
        if isinstance(terminal, int):
            return os.get_terminal_size(terminal).columns or USUAL_COLUMNS
        handle = os.open(terminal, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
        try:
            return os.get_terminal_size(handle).columns or USUAL_COLUMNS
        finally:
            os.close(handle)
    except OSError:
        return USUAL_COLUMNS


def _launcher_pid() -> int:
    """Return the process id of this rank's topmost ancestor that is a launcher; 0 if the launcher
    runs on another node.

    The launcher's helper processes on this node may be between the launcher and the ranks.
    """
    launcher = 0
    pid = os.getppid()
    while pid > 1:
        name = Path(f"/proc/{pid}/comm").read_text().strip()
        launcher = (
            pid
            if name.startswith(("mpirun", "mpiexec", "prterun", "orterun", "srun"))
            else launcher
        )
        pid = int(Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[1])
    return launcher


def _number(value: float) -> str:
    if 100 <= abs(value) < 1e15 and value == int(value):
        return f"{value:,.0f}"
    return f"{value:.4f}" if value == 0 or 1e-3 <= abs(value) < 1e6 else f"{value:.3e}"


def _padded_count(count: int, total: int) -> str:
    """Return "count/total", padded so that the text after it does not move."""
    return f"{count:>{len(f'{total:,}')},}/{total:,}"
