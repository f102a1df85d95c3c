"""Notices a data file that was added among the finished ones, which would shift all later files.

A resume gives an unknown file the next record, since files may be made anew in each start. That
guess was wrong if the record's own file turns up later: the new file is skipped, and finished ones
are trained twice. The error waits for such evidence, so that files made anew still resume by order.

A *pass* is one iteration over the list of files, as in one epoch. The loops of one pass are
*beside* each other. A record is *displaced* if an unknown file has taken or passed it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Mapping, Sequence

from hpcai.comm import Communicator
from hpcai.errors import CheckpointError
from hpcai.run.loops.loop_record import LoopRecord
from hpcai.run.loops.loops import NEW_FILE_WARNING, TEMPORARY_NAME, LoopHistory, contents_of

_FILE_NAME = re.compile(r"/|\.[A-Za-z]\w*$")


class FileOrder:
    """Compares the files of a resumed program with the checkpoint's. The same on all ranks."""

    def __init__(self, history: LoopHistory, comm: Communicator, warn: Callable[[str], None]):
        self._history = history
        self._comm = comm
        self._warn = warn
        # A copy, since the history's contents are updated as this start meets the files.
        self._saved_contents = dict(history.contents)
        self._known = {key for saved in history.ahead for key in _keys(saved, history.contents)}
        self._places_with_same_paths: set[str] = set()
        self._displaced: dict[Hashable, tuple[LoopRecord, LoopRecord]] = {}
        self._skipped: list[LoopRecord] = []

    def check(self, loop: LoopRecord, saved: LoopRecord | None, ahead: list[LoopRecord]) -> None:
        """Raise CheckpointError if files have shifted.

        Args:
            saved: the record that the loop has got.
            ahead: the records that were not reached before this loop.
        """
        keys = _keys(loop, self._history.contents)
        if saved is not None and keys & _keys(saved, self._saved_contents):
            self._accept(loop, saved)
            return
        # A displaced record's own file has come after all, so the unknown file was inserted.
        for key in keys:
            if pair := self._displaced.get((_pass_of(loop), key)):
                raise _shifted(*pair)
        # Only the pass of the checkpoint's own loop, the last record, can go wrong: a finished pass
        # is skipped whatever its files are.
        if not keys or not ahead or not _is_beside(ahead[-1], loop):
            return
        # The history drops records from the front, so the difference is what this loop has passed.
        passed = ahead[: len(ahead) - len(self._history.ahead)]
        if not keys & self._known:
            self._note_unknown(loop, saved, [one for one in passed if _is_beside(one, loop)])
        # A known file has taken another file's record, as it does when that file was removed.
        elif saved is not None and _is_beside(saved, loop) and self._was_removed(saved, loop):
            raise _shifted(saved, loop)

    def _accept(self, loop: LoopRecord, saved: LoopRecord) -> None:
        """Note that a loop has its own file's record, and report the files skipped before it."""
        # The paths here last from start to start, so an unknown one is probably a new file.
        if saved.labels == loop.labels:
            self._places_with_same_paths.add(loop.place)
        for skipped in (one for one in self._skipped if _is_beside(one, loop)):
            if loop.has_batches:
                self._warn(NEW_FILE_WARNING.format(_file_of(skipped)))
            # `steps` counts the whole run's steps, so a file inserted here has moved all later
            # totals. The number shows that the new file stands before this one's former place.
            elif skipped.number <= saved.number and loop.total != saved.total:
                raise _shifted(saved, skipped)
        self._skipped.clear()

    def _note_unknown(
        self, loop: LoopRecord, saved: LoopRecord | None, passed: Sequence[LoopRecord]
    ) -> None:
        """Remember the records that an unknown file has passed: their files must not follow."""
        has_same_paths = loop.place in self._places_with_same_paths
        # The file has taken no record. `_accept` reports it if a finished file follows.
        if not passed:
            self._skipped.append(loop)
        # Refuse now if the file would go on at another one's position, since that step would be
        # saved. Without lasting paths and the old file, it may just be that file made anew.
        is_next = saved in passed and not self._history.is_catching_up
        if saved and is_next and has_same_paths and self._is_still_there(saved, loop):
            raise _shifted(saved, loop)
        # A program may leave out its finished files, and meet them in its next pass. That cannot
        # be the case here if finished files have come or still follow. Nor is it likely if this
        # file sorts before those that it has passed: then it was inserted into a sorted list.
        names = [_file_of(one) for one in (loop, *passed)]
        if has_same_paths or self._history.is_catching_up or names == sorted(names):
            for one in passed:
                for key in _keys(one, self._saved_contents):
                    self._displaced[_pass_of(loop), key] = one, loop

    def _is_still_there(self, saved: LoopRecord, loop: LoopRecord) -> bool:
        """Return whether the loop's file cannot be the record's, made anew."""
        # A path in a moved folder, or with a temporary name, may be a new copy of the old file. One
        # new part is just the file's own name; a second means that the folder differs too.
        new_parts = set(_file_of(loop).split("/")) - set(_file_of(saved).split("/"))
        if len(new_parts) > 1 or any(map(TEMPORARY_NAME.fullmatch, new_parts)):
            return False
        then = {path: self._saved_contents.get(path) for path in saved.paths}
        # Without a saved digest, a file that is gone would equal the checkpoint's empty one.
        return any(then.values()) and contents_of(saved.paths, self._comm) == then

    def _was_removed(self, saved: LoopRecord, loop: LoopRecord) -> bool:
        """Return whether the record's file is gone, and the loop's own record comes later.

        A program may leave out finished files by itself, so only a file that is gone is evidence.
        """
        ahead = self._history.ahead
        is_early = any(one.labels == loop.labels and _is_beside(one, loop) for one in ahead)
        # A path that had no content then, such as a URL, only seems to be gone.
        had_content = any(map(self._saved_contents.get, saved.paths))
        return is_early and had_content and not any(contents_of(saved.paths, self._comm).values())


def _file_of(loop: LoopRecord) -> str:
    """Return the loop's last label that is a path or has a file's suffix; else "".

    The suffix counts because a bare name, such as "a.npy", has no slash and so is a word.
    """
    return next(filter(_FILE_NAME.search, reversed(loop.labels)), "")


def _keys(loop: LoopRecord, contents: Mapping[str, str]) -> set[str]:
    """Return a loop's file name and content digest. Either may match: a copy has another name."""
    return {_file_of(loop), contents.get(_file_of(loop), "")} - {""}


def _pass_of(loop: LoopRecord) -> Hashable:
    """Return all that identifies a loop but its file. Each file may come once in every pass."""
    return loop.place, *loop.outer, *(word for word in loop.words if word != _file_of(loop))


def _is_beside(saved: LoopRecord, loop: LoopRecord) -> bool:
    """Return whether a record is that of a file in the same pass as the loop."""
    return bool(_file_of(saved)) and _pass_of(saved) == _pass_of(loop)


def _shifted(saved: LoopRecord, loop: LoopRecord) -> CheckpointError:
    return CheckpointError(
        f"expected the file {_file_of(saved)} as in the checkpoint, got {_file_of(loop)}, so a "
        "file was added or removed among the finished ones; give those in their former order and "
        "put new files last, or start afresh with --resume never"
    )
