"""The settings of a run, and their check."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.checkpoint import naming
from hpcai.checkpoint.retention import KEEP
from hpcai.common.arguments import integer, number, one_of, require
from hpcai.common.option_migration import migrated_options
from hpcai.common.text import short_repr
from hpcai.errors import UsageError
from hpcai.monitor.event import require_sinks
from hpcai.run.folder import RunFolder
from hpcai.run.queue.continuation import IN_REQUEUE
from hpcai.run.sinks import Monitoring, address

UNCATCHABLE = ("KILL", "STOP")


class DefaultMinutes(float):
    """The type of the default interval between checkpoints, which tells it from an explicit 10.

    Checkpoints that the user has not asked for must not displace those that the user keeps; see
    `Steps._marks_timed`.
    """


DEFAULT_MINUTES = DefaultMinutes(10)


class DefaultKeep(int):
    """The type of the default keep_checkpoints, which tells it from an explicit 2."""


DEFAULT_KEEP = DefaultKeep(2)


def checkpoints_to_keep(keep: int, resumed_meta: dict[str, Any]) -> int:
    """Return the user's `keep`, else that of the resumed run, whose checkpoints must stay."""
    if not isinstance(keep, DefaultKeep):
        return keep
    options = migrated_options((resumed_meta.get("provenance") or {}).get("options", {}))
    return int(resumed_meta.get(KEEP) or options.get("keep_checkpoints") or keep)


class RunSettings(NamedTuple):
    """The arguments of `Run`, which documents them. `may_displace` is as for `folder_start`."""

    run_dir: str | Path | None
    resume: str | Path = IN_REQUEUE
    checkpoint_steps: int | None = None
    checkpoint_minutes: float | None = None
    checkpoint_dir: str | Path | None = None
    keep_checkpoints: int = DEFAULT_KEEP
    signals: Sequence[str] = ("USR1", "TERM")
    monitoring: Monitoring = Monitoring()
    as_command: bool = False
    may_displace: bool = True

    def shared(self) -> dict[str, Any]:
        """Return the settings that must be equal on all ranks.

        Ranks that differ in checkpoint_steps would make different collective calls.
        checkpoint_minutes may differ, since any rank's clock requests a checkpoint for all.
        """
        return {
            "checkpoint_steps": self.checkpoint_steps,
            "keep_checkpoints": self.keep_checkpoints,
            "signals": self.signals,
        }


def folder_of(run_dir: Any, checkpoint_dir: Any, resume: Any) -> RunFolder | None:
    """Return the run's locations; None for a run that writes nothing. Raises: UsageError."""
    if not _is_path(resume):
        raise UsageError(
            "resume: expected 'requeue', 'auto', 'never' or the path of a checkpoint, got "
            f"{short_repr(resume)}"
        )
    # `resume` is checked even then: a run without a folder may read a checkpoint to evaluate it.
    # A checkpoint_dir without run_dir is refused below, or the run would silently save nothing.
    if run_dir is None and checkpoint_dir is None:
        return None
    if not _is_path(run_dir):
        raise UsageError(f"run_dir: expected a folder or a URL, got {short_repr(run_dir)}")
    _require_path_or_none("checkpoint_dir", checkpoint_dir)
    # A checkpoint given as run_dir would start a fresh run inside that checkpoint.
    _, folder_name = naming.split(str(run_dir))
    if naming.CHECKPOINT_NAME.fullmatch(folder_name):
        raise UsageError(
            f"run_dir: expected the folder above checkpoints/step-N, got {run_dir}; `resume` "
            "takes a checkpoint"
        )
    return RunFolder(os.fspath(run_dir), checkpoint_dir, os.fspath(resume))


def validate(settings: RunSettings) -> RunSettings:
    """Return the settings with the signals by name. Raises: UsageError.

    One spelling is needed because signals are compared between ranks, and with the default.
    """
    if settings.checkpoint_steps is not None:
        require(checkpoint_steps=(settings.checkpoint_steps, integer(min=1)))
    if settings.checkpoint_minutes is not None:
        require(checkpoint_minutes=(settings.checkpoint_minutes, number(above=0)))
    require(keep_checkpoints=(settings.keep_checkpoints, integer(min=1)))
    _check_monitoring(settings.monitoring)
    return settings._replace(signals=_signal_names(settings.signals))


def _check_monitoring(monitoring: Monitoring) -> None:
    """Raise UsageError for an invalid setting of monitoring."""
    require(
        tensorboard=(monitoring.tensorboard, one_of(False, True)),
        quiet=(monitoring.quiet, one_of(False, True)),
    )
    _require_path_or_none("metrics_file", monitoring.metrics_file)
    textfile = monitoring.textfile
    # node_exporter's textfile collector reads only files that end in .prom.
    if textfile is not None and not (_is_path(textfile) and str(textfile).endswith(".prom")):
        raise UsageError(
            f"metrics_textfile: expected a path that ends in .prom, got {short_repr(textfile)}"
        )
    if monitoring.port is not None:
        address(monitoring.port)  # raises UsageError for an invalid port
    require_sinks(monitoring.sinks)


def _require_path_or_none(name: str, value: Any) -> None:
    if value is not None and not _is_path(value):
        raise UsageError(f"{name}: expected a path, got {short_repr(value)}")


def _is_path(value: Any) -> bool:
    # Path("") would mean the working directory, and a NUL would raise ValueError at the first use.
    return isinstance(value, (str, os.PathLike)) and bool(str(value)) and "\0" not in str(value)


def _signal_names(signals: Any) -> tuple[str, ...]:
    """Return the names without SIG of signals that are given by name or as members of `signal`."""
    # Not any sequence: a bare "USR1" would be taken letter by letter.
    if isinstance(signals, (list, tuple)):
        names = tuple(map(_signal_name, signals))
        if all(map(_is_catchable, names)):
            return names
    raise UsageError(
        "signals: expected a list of signals that a program can catch, as in ['USR1'], got "
        f"{short_repr(signals)}"
    )


def _signal_name(member: Any) -> str:
    # Users write signal.SIGUSR1, "SIGUSR1" or "usr1", and `validate` needs one spelling.
    return str(getattr(member, "name", member)).upper().removeprefix("SIG")


def _is_catchable(name: str) -> bool:
    return f"SIG{name}" in signal.Signals.__members__ and name not in UNCATCHABLE
