"""`python -m hpcai.submit.writing PATTERN`: prints a checkpoint that is being written, if any.

job.sh asks before it kills a program. stdin lists the files that are open for writing.

A kill in the middle of a save would truncate the checkpoint, which may be the only one.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from hpcai.submit import search

SETTLE_S = 2.0
"""Checkpoints that do not change for so long, and are not open, are not being written."""


def being_written(checkpoints: str, open_files: Iterable[str]) -> str:
    """Return a checkpoint that changes, or has one of these files; "" if there is none.

    Both signs are needed. An open file does not change while the program gathers its state, and
    under PBS only the first node's open files are known.
    """
    before = set(search.matches(checkpoints))
    time.sleep(SETTLE_S)
    # /proc lists open files by their real paths, and a checkpoint may be a directory above them.
    places = {Path(os.path.realpath(one.path)): one.path for one in before}
    for file in map(Path, open_files):
        for place in (file, *file.parents):
            # The job's log is always open, and may lie in a directory that the pattern matches.
            if place in places and not search.is_of_job(file):
                return places[place]
    # A checkpoint that has appeared, changed or vanished is in only one of the two searches.
    return next((one.path for one in set(search.matches(checkpoints)) ^ before), "")


if __name__ == "__main__":
    if path := being_written(sys.argv[1], os.fsdecode(sys.stdin.buffer.read()).splitlines()):
        # Escaped, so that any file name makes one printable line of the log.
        print(ascii(path))
