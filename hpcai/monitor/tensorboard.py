"""The sink that writes event files for TensorBoard.

It uses tensorboardX's event classes but not its writer, which blocks a run forever once the disk is
full.
"""

from __future__ import annotations

import errno
import os
import platform
import struct
from collections import defaultdict
from pathlib import Path
from time import perf_counter, time
from typing import Any, BinaryIO

from tensorboardX.proto.event_pb2 import Event as Record
from tensorboardX.proto.event_pb2 import SessionLog
from tensorboardX.proto.summary_pb2 import Summary
from tensorboardX.record_writer import masked_crc32c

from hpcai.common import log
from hpcai.monitor.event import Event, is_training

STEP_S = 0.1
"""The interval at which the newest value of each name is written; a curve would not show more.

The metrics file has all steps.
"""

NAMES = {
    "step": {
        "loss": "train/loss",
        "lr": "train/learning_rate",
        "grad_norm": "train/gradient_norm",
        "samples_per_s": "speed/samples_per_s",
        "step_ms": "speed/step_ms",
        "comm_ms": "speed/communication_ms",
    },
    "epoch": {
        "test_loss": "test/loss",
        "test_accuracy": "test/accuracy",
        "test_mae": "test/mae",
        "test_rmse": "test/rmse",
        "validation_loss": "validation/loss",
        "validation_accuracy": "validation/accuracy",
    },
    "ranks": {"waiting_share": "speed/waiting_share", "residual": "train/residual"},
}
"""Event kind -> key of a value -> the tag of its scalar, for hpcai.train.

In other runs a logged name is its own tag.
"""

NAMES["evaluation"] = NAMES["epoch"]


class TensorBoard:
    """The sink that writes an event file.

    A resumed run hides the later steps of earlier files. If the file cannot be written, one warning
    is printed, and the run continues.
    """

    def __init__(self, folder: Path):
        self.folder = folder
        self._last_write_time = 0.0
        self._size = 0
        self._warned = False
        self._file: BinaryIO | None = None
        self._is_training = False
        self._unwritten: dict[str, Event] = {}
        self._written: dict[str, str] = {}

    def open(self, about: dict[str, Any]) -> None:
        """Begin a file."""
        self._is_training = is_training(about.get("options", {}))
        path = self.folder / f"events.out.tfevents.{time():.0f}.{platform.node()}"
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            self._file = path.open("ab", buffering=0)
        except OSError as error:  # as in a recovery while the disk is full
            self._warn(path, error)
            return
        self._size = self._file.tell()
        self._write(Record(file_version="brain.Event:2"))
        if about["step"]:
            # This record makes TensorBoard hide what earlier files have from that step on.
            restart = SessionLog(status=SessionLog.START)
            self._write(Record(step=about["step"] + 1, session_log=restart))

    def event(self, event: Event) -> None:
        """Write the event's numbers.

        Those of a step are only noted, until STEP_S have passed or another event comes.
        """
        if event.kind == "step":
            for key in event.values:
                self._unwritten[key] = event
            if perf_counter() - self._last_write_time >= STEP_S:
                self._write_steps()
            return
        self._write_steps()
        if self._is_training:
            self._write_scalars(event.kind, event.step, event.values)
        elif event.kind == "end" and self._written:
            # Write only the final metrics that differ from what a step has already written.
            final = event.values.get("metrics", {})
            changed = {
                name: value
                for name, value in final.items()
                if repr(value) != self._written.get(name)
            }
            self._write_scalars(event.kind, event.step, changed)

    def close(self) -> None:
        """Complete the file."""
        self._write_steps()
        if self._file is not None:
            self._file.close()

    def _write_steps(self) -> None:
        """Write the newest value of each name, under its own step."""
        self._last_write_time = perf_counter()
        unwritten = self._unwritten
        self._unwritten = {}
        by_step = defaultdict[int, dict[str, Any]](dict)
        for key, event in unwritten.items():
            by_step[event.step][key] = event.values[key]
            self._written[key] = repr(event.values[key])  # as text, NaN equals itself
        for step in sorted(by_step):
            self._write_scalars("step", step, by_step[step])

    def _write_scalars(self, kind: str, step: int, values: dict[str, Any]) -> None:
        """Write the values of an event of this kind as one record of scalars.

        In hpcai.train only the values in NAMES are written; in other runs, all except "step".
        """
        if self._is_training:
            tags = NAMES.get(kind, {})
        else:
            tags = {name: name for name in values if name != "step"}
        scalars = [
            Summary.Value(tag=tag, simple_value=float(values[key]))
            for key, tag in tags.items()
            if values.get(key) is not None
        ]
        if scalars:
            self._write(Record(step=step, summary=Summary(value=scalars)))

    def _write(self, record: Record) -> None:
        """Append a record in the TFRecord format: its length and content, each with a checksum."""
        if self._file is None:
            return
        record.wall_time = time()
        content = record.SerializeToString()
        length = struct.pack("<Q", len(content))
        raw = _with_checksum(length) + _with_checksum(content)
        try:
            if self._file.write(raw) != len(raw):
                # TensorBoard reads nothing after a partial record.
                self._file.truncate(self._size)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._size += len(raw)
        except OSError as error:
            self._warn(Path(self._file.name), error)

    def _warn(self, path: Path, error: OSError) -> None:
        if not self._warned:
            log.warn(f"{path} cannot be written: {error.strerror or error}; the run continues")
        self._warned = True


def _with_checksum(data: bytes) -> bytes:
    return data + struct.pack("<I", masked_crc32c(data))
