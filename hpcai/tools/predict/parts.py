"""Stores the parts of an unfinished output file.

Each part is written atomically, so a restarted run continues where it ended.

The parts are in a hidden folder beside the file. The folder's name contains a hash of the
checkpoint, the data and the options. When all parts exist, they are joined and the file appears
atomically.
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

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.common import files
from hpcai.common.integers import ceil_div
from hpcai.errors import HpcaiError, UsageError
from hpcai.parallel.predictor import Tally
from hpcai.tools.inference.rows import CsvStyle
from hpcai.tools.predict.formats import OutputColumn, OutputFormat, format_of, stream_from_files
from hpcai.tools.predict.tally import PredictedPart, pool_counts, tally_from_json, tally_to_json

TEAM_REPLICAS = 16
"""At most this many replicas compete for a part: each attempt loads the shared file system."""


class StoredPart(NamedTuple):
    """A part in the folder.

    Attributes:
        path: of its file.
        rows: their number.
        tally: the sums for its metrics.
        unseen: see PredictedPart.
        pieces: (path, first byte, length) of each stream.
        notes: see PredictedPart.
    """

    path: Path
    rows: int
    tally: Tally
    unseen: dict[str, list[str]]
    pieces: list[tuple[Path, int, int]]
    notes: Sequence[str] = ()


@contextlib.contextmanager
def _open_synced(path: Path) -> Iterator[BinaryIO]:
    """Open a file for writing, and sync it at the end.

    On failure remove the file and raise an OSError with its name.
    """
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
    """Return inode and mtime, which change when the file is replaced; None without a file."""
    try:
        stat = path.stat()
    except FileNotFoundError:
        return None
    return stat.st_ino, stat.st_mtime_ns


class FolderStore:
    """The PartStore of one output file.

    Args:
        output: the file.
        identity: everything that determines the file's contents, as JSON.
        style: of a CSV file.
        replica: the number of this rank's replica.
        replicas: their count.
    Raises: UsageError for an unknown extension, and if `output` is a folder, device or pipe, which
        the file would replace.
    """

    def __init__(
        self,
        output: Path,
        identity: Any,
        style: CsvStyle | None = None,
        replica: int = 0,
        replicas: int = 1,
        file_format: OutputFormat | None = None,
    ):
        if output.exists() and not output.is_file():
            kind = "a folder" if output.is_dir() else "not a regular file"
            raise UsageError(f"--output {output} is {kind}; give another name")
        self.output = output.resolve()  # write through a symbolic link
        self.format = file_format or format_of(output, style)
        self.old_identity = _file_identity(self.output)
        identity_hash = checksum(json.dumps(identity).encode())[:16]
        self.folder = self.output.with_name(f".{output.name}.{identity_hash}")
        self.claims = self.folder
        self._teams = ceil_div(replicas, TEAM_REPLICAS)
        self._team = replica % self._teams

    def begin(self) -> tuple[set[int], Path]:
        """Create the folder. Call this on one rank. Raises: OSError.

        Returns: the numbers of the finished parts, and the folder for this run's claims, which all
            ranks assign to `claims`.
        """
        self.folder.mkdir(0o700, parents=True, exist_ok=True)  # the output may be private
        (self.folder / "failed").unlink(missing_ok=True)
        self.claims = Path(tempfile.mkdtemp(prefix="taken-", dir=self.folder))
        finished = {int(path.name) for path in self.folder.iterdir() if path.name.isdigit()}
        return finished, self.claims

    def may_claim(self, number: int) -> bool:
        """Return whether a part belongs to this replica's team."""
        return number % self._teams == self._team

    def claim(self, number: int) -> bool:
        """Claim a part unless another replica has; a faster replica thus predicts more parts.

        Raises: OSError.
        """
        try:
            (self.claims / str(number)).touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def fail(self) -> None:
        """Tell the other ranks that there will be no file."""
        with contextlib.suppress(OSError):  # the caller reports the first error
            (self.folder / "failed").touch()

    @property
    def failed(self) -> bool:
        """Whether a rank has called `fail`."""
        return (self.folder / "failed").exists()

    @property
    def finished_elsewhere(self) -> bool:
        """Whether another command has meanwhile written the same file and removed the folder."""
        is_new_file = _file_identity(self.output) not in (None, self.old_identity)
        return is_new_file and not self.folder.exists()

    def clean_up(self) -> None:
        """Clean up after a failure, on one rank.

        Parts stay for a restart; a folder without parts is removed.
        """
        shutil.rmtree(self.claims, ignore_errors=True)
        with contextlib.suppress(OSError):
            (self.folder / "failed").unlink(missing_ok=True)
            self.folder.rmdir()

    def write(self, part: PredictedPart) -> None:
        """Write a part. Raises: OSError."""
        streams = self.format.streams(part.columns)
        tally, arrays = tally_to_json(part.tally)
        header = {
            "rows": part.rows,
            "tally": tally,
            "unseen": part.unseen,
            "lengths": [*map(len, streams)],
            "notes": part.notes,
        }
        unfinished = self.folder / f"{part.number}.{os.uname().nodename}.{os.getpid()}"
        with _open_synced(unfinished) as file:
            file.write(json.dumps(header).encode() + b"\n")
            for array in arrays:
                np.save(file, array)
            file.writelines(streams)
        unfinished.rename(self.folder / str(part.number))

    def read(self, number: int) -> StoredPart:
        """Read the header of a finished part."""
        path = self.folder / str(number)
        with path.open("rb") as file:
            header = json.loads(file.readline())
            try:
                tally = tally_from_json(header["tally"], file)
            except (ValueError, EOFError):  # the length below reports a truncated file
                tally = Tally()
            offset = file.tell()
        pieces = []
        for length in header["lengths"]:
            pieces.append((path, offset, length))
            offset += length
        if path.stat().st_size != offset:
            raise HpcaiError(
                f"{path} has {path.stat().st_size:,} bytes instead of {offset:,}; delete "
                f"{self.folder} and start again"
            )
        return StoredPart(
            path=path,
            rows=header["rows"],
            tally=tally,
            unseen=header["unseen"],
            pieces=pieces,
            notes=header.get("notes", ()),
        )

    def join(self, count: int, columns: Sequence[OutputColumn]) -> list[StoredPart]:
        """Join `count` parts into the output file, and return them. Call this on one rank.

        Raises: OSError.
        """
        parts = list[StoredPart]()
        for number in range(count):
            part = self.read(number)
            if parts:
                part = part._replace(tally=pool_counts(part.tally, parts[0].tally))
            if parts and parts[0].tally.moments and part.tally.moments:  # a field's are large
                moments = parts[0].tally.moments.merge(part.tally.moments)
                parts[0] = parts[0]._replace(tally=parts[0].tally._replace(moments=moments))
                part = part._replace(tally=part.tally._replace(moments=None))
            parts.append(part)
        num_streams = len(parts[0].pieces) if parts else len(columns)
        streams = [
            stream_from_files([part.pieces[i] for part in parts]) for i in range(num_streams)
        ]

        # In this run's own folder, since a second command may be joining the same parts.
        joined = self.claims / "whole"
        with _open_synced(joined) as file:
            self.format.join(file, columns, sum(part.rows for part in parts), streams)
        files.keep_permissions(self.output, joined)
        os.replace(joined, self.output)

        done = self.folder.with_name(f"{self.folder.name}.done")
        shutil.rmtree(done, ignore_errors=True)
        self.folder.rename(done)  # atomic, so that no other run finds a half-deleted folder
        shutil.rmtree(done, ignore_errors=True)
        return parts
