"""The parts of a file of predictions while it is made. Each is there complete or not at all, so a run goes on where one ended.

They lie in a hidden folder beside the file. Its name tells what they are parts of: for another checkpoint, other data or other
options there is another folder. When all are there, they become the file at a single instant.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from hpcai.checkpoint.shards import checksum
from hpcai.errors import HpcaiError, UsageError
from hpcai.inference.predictor import Tally
from hpcai.predict.formats import OutputColumn, format_of, stream_from_files
from hpcai.predict.tally import PredictedPart, pool_counts, tally_from_json, tally_to_json


class StoredPart(NamedTuple):
    """A part that is there: its rows, what was counted, values of categories that training had not, and where its bytes lie."""

    path: Path
    rows: int
    tally: Tally
    unseen: dict[str, list[str]]
    pieces: list[tuple[Path, int, int]]


@contextlib.contextmanager
def _open_synced(path: Path) -> Iterator[BinaryIO]:
    """Open a file to be written whole, and synced. If that fails nothing is left of it, and the error names it."""
    try:
        with path.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        with contextlib.suppress(OSError):
            path.unlink()
        raise OSError(error.errno, error.strerror, str(path)) from None


def _file_identity(path: Path) -> tuple[int, int] | None:
    """Return what tells a file from the one that replaces it; None if there is no file."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return found.st_ino, found.st_mtime_ns


class FolderStore:
    """The parts of one file."""

    def __init__(self, output: Path, identity: Any):
        """identity: of all that determines the file, as JSON. Raises: UsageError for a file of another ending, and for a folder,
        device or pipe, whose place the file would take.
        """
        if output.exists() and not output.is_file():
            raise UsageError(f"--output {output} is {'a folder' if output.is_dir() else 'no regular file'}; give another name")
        self.output, self.format = output.resolve(), format_of(output)  # a link stays one
        self.before = _file_identity(self.output)
        self.folder = self.output.with_name(f".{output.name}.{checksum(json.dumps(identity).encode())[:16]}")
        self.taken = self.folder

    def begin(self) -> tuple[set[int], Path]:
        """Make the folder. Return the numbers of the parts that are there, and the folder in which this run's replicas take
        others; all ranks put that into `taken`. On one rank. Raises: OSError.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "failed").unlink(missing_ok=True)
        self.taken = Path(tempfile.mkdtemp(prefix="taken-", dir=self.folder))
        return {int(path.name) for path in self.folder.iterdir() if path.name.isdigit()}, self.taken

    def take(self, number: int) -> bool:
        """Take a part, unless another replica has; so a faster one takes more. Raises: OSError."""
        try:
            (self.taken / str(number)).touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def fail(self) -> None:
        """Tell the other ranks that there will be no file."""
        (self.folder / "failed").touch()

    @property
    def failed(self) -> bool:
        """Whether a rank has called `fail`."""
        return (self.folder / "failed").exists()

    @property
    def done_by_another(self) -> bool:
        """Whether the file is new since this command began, and the folder is gone: another command has done the same."""
        return _file_identity(self.output) not in (None, self.before) and not self.folder.exists()

    def leave(self) -> None:
        """Tidy up after a failure: parts stay for another start; without any the folder goes. On one rank."""
        shutil.rmtree(self.taken, ignore_errors=True)
        with contextlib.suppress(OSError):
            (self.folder / "failed").unlink(missing_ok=True)
            self.folder.rmdir()

    def write(self, part: PredictedPart) -> None:
        """Write a part. Raises: OSError."""
        streams = self.format.streams(part.columns)
        about = {"rows": part.rows, "tally": tally_to_json(part.tally), "unseen": part.unseen, "lengths": [*map(len, streams)]}
        unfinished = self.folder / f"{part.number}.{os.uname().nodename}.{os.getpid()}"
        with _open_synced(unfinished) as file:
            file.writelines([json.dumps(about).encode() + b"\n", *streams])
        unfinished.rename(self.folder / str(part.number))

    def read(self, number: int) -> StoredPart:
        """Return a part that is there, without its rows."""
        path = self.folder / str(number)
        with path.open("rb") as file:
            about, at = json.loads(file.readline()), file.tell()
        pieces = []
        for length in about["lengths"]:
            pieces.append((path, at, length))
            at += length
        if path.stat().st_size != at:
            raise HpcaiError(f"{path} has {path.stat().st_size:,} bytes instead of {at:,}; delete {self.folder} and start again")
        return StoredPart(path, about["rows"], tally_from_json(about["tally"]), about["unseen"], pieces)

    def join(self, count: int, columns: Sequence[OutputColumn]) -> list[StoredPart]:
        """Make the file of `count` parts, and return them. On one rank. Raises: OSError."""
        found = list[StoredPart]()
        for number in range(count):
            part = self.read(number)
            found.append(part._replace(tally=pool_counts(part.tally, found[0].tally)) if found else part)
        streams = [
            stream_from_files([part.pieces[i] for part in found]) for i in range(len(found[0].pieces) if found else len(columns))
        ]
        whole = self.folder / "whole"
        with _open_synced(whole) as file:
            self.format.join(file, columns, sum(part.rows for part in found), streams)
        os.replace(whole, self.output)
        done = self.folder.with_name(f"{self.folder.name}.done")
        shutil.rmtree(done, ignore_errors=True)
        self.folder.rename(done)  # at once, so that no other run takes a folder of which only some parts are left
        shutil.rmtree(done, ignore_errors=True)
        return found
