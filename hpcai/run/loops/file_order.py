"""Notices a data file that was added among the finished ones, which would shift all later files.

A resume gives an unknown file the next record, since files may be made anew in each start. That was
wrong if the record's own file is still among them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Mapping, Sequence

from hpcai.errors import CheckpointError
from hpcai.run.loops.loop_record import LoopRecord
from hpcai.run.loops.loops import NEW_FILE_WARNING, TEMPORARY_NAME, LoopHistory

_FILE_NAME = re.compile(r"/|\.[A-Za-z]\w*$")


class FileOrder:
    """Compares the files of a resumed program with the checkpoint's. The same on all ranks."""

    def __init__(
        self,
        history: LoopHistory,
        contents_of: Callable[[list[str]], dict[str, str]],
        warn: Callable[[str], None],
    ):
        self._history = history
        self._contents_of = contents_of
        self._warn = warn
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
        for key in keys:
            if pair := self._displaced.get((_pass_of(loop), key)):
                raise _shifted(*pair)
        if not keys or not ahead or not _is_beside(ahead[-1], loop):  # a finished pass may shift
            return
        passed = ahead[: len(ahead) - len(self._history.ahead)]
        if not keys & self._known:
            self._note_unknown(loop, saved, [one for one in passed if _is_beside(one, loop)])
        elif saved is not None and _is_beside(saved, loop) and self._was_removed(saved, loop):
            raise _shifted(saved, loop)

    def _accept(self, loop: LoopRecord, saved: LoopRecord) -> None:
        if saved.labels == loop.labels:
            self._places_with_same_paths.add(loop.place)
        for skipped in (one for one in self._skipped if _is_beside(one, loop)):
            if loop.has_batches:
                self._warn(NEW_FILE_WARNING.format(_file_of(skipped)))
            elif skipped.number == saved.number and loop.total != saved.total:
                raise _shifted(saved, skipped)
        self._skipped.clear()

    def _note_unknown(
        self, loop: LoopRecord, saved: LoopRecord | None, passed: Sequence[LoopRecord]
    ) -> None:
        """Remember the records that an unknown file has passed: their files must not follow."""
        has_same_paths = loop.place in self._places_with_same_paths
        if not passed:
            self._skipped.append(loop)
        # Refuse now if the file would go on at another one's position.
        is_next = saved in passed and not self._history.is_catching_up
        if saved and is_next and has_same_paths and self._is_still_there(saved, loop):
            raise _shifted(saved, loop)
        # A program may leave out its finished files, and meet them in its next pass.
        names = [_file_of(one) for one in (loop, *passed)]
        if has_same_paths or self._history.is_catching_up or names == sorted(names):
            for one in passed:
                for key in _keys(one, self._saved_contents):
                    self._displaced[_pass_of(loop), key] = one, loop

    def _is_still_there(self, saved: LoopRecord, loop: LoopRecord) -> bool:
        """Return whether the loop's file cannot be the record's, made anew."""
        new_parts = set(_file_of(loop).split("/")) - set(_file_of(saved).split("/"))
        if len(new_parts) > 1 or any(map(TEMPORARY_NAME.fullmatch, new_parts)):
            return False
        then = {path: self._saved_contents.get(path) for path in saved.paths}
        return any(then.values()) and self._contents_of(saved.paths) == then

    def _was_removed(self, saved: LoopRecord, loop: LoopRecord) -> bool:
        """Return whether the record's file is gone, and the loop's own record comes later."""
        ahead = self._history.ahead
        is_early = any(one.labels == loop.labels and _is_beside(one, loop) for one in ahead)
        had_content = any(map(self._saved_contents.get, saved.paths))
        return is_early and had_content and not any(self._contents_of(saved.paths).values())


def _file_of(loop: LoopRecord) -> str:
    """Return the loop's last label that is a path or has a file's suffix; else ""."""
    return next(filter(_FILE_NAME.search, reversed(loop.labels)), "")


def _keys(loop: LoopRecord, contents: Mapping[str, str]) -> set[str]:
    """Return that by which a loop's file is known: its name and its content."""
    return {_file_of(loop), contents.get(_file_of(loop), "")} - {""}


def _pass_of(loop: LoopRecord) -> Hashable:
    return loop.place, *loop.outer, *(word for word in loop.words if word != _file_of(loop))


def _is_beside(saved: LoopRecord, loop: LoopRecord) -> bool:
    return bool(_file_of(saved)) and _pass_of(saved) == _pass_of(loop)


def _shifted(saved: LoopRecord, loop: LoopRecord) -> CheckpointError:
    return CheckpointError(
        f"expected the file {_file_of(saved)} as in the checkpoint, got {_file_of(loop)}, so a "
        "file was added or removed among the finished ones; give those in their former order and "
        "put new files last, or start afresh with --resume never"
    )
