"""The loops of a program, as its checkpoints record them.

A resumed program starts at its top. It catches up by passing the loops that have ended, until it
arrives at the loop of its checkpoint. docs/reference/run.md states the rules.

A loop's *place* is its name, or else the statement that calls it (see call_site.py). A *round* is
one call of that statement, as in one iteration of a plain `for` around it. A *branch* is a run that
begins at another run's checkpoint, by resume=PATH, and so may have other loops.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from pathlib import PurePath
from typing import Any

from hpcai.checkpoint.shards import checksum
from hpcai.comm import Communicator
from hpcai.common.text import common_prefix
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.loops.counted_loops import CountedLoops
from hpcai.run.loops.loop_record import LoopRecord

MAX_LEFT_OUT = 10_000
"""The rounds that a resume passes after an early stop. The outer loop may be endless."""

CHANGED_LOOPS_ADVICE = (
    "keep the loops' lengths the same in each start and on any number of ranks, as "
    "run.batches(loader, epochs=N) does"
)

ALIKE_ROUNDS_WARNING = (
    "A resume skips the finished iterations of your outer loop by itself. It cannot tell the "
    "iterations apart, so it counts them. If your code skips them too, as range(start_epoch, N) "
    "does, some are never trained: write `for epoch in run.epochs(N)` instead. If the loop goes "
    "through the same iterations in each start, no action is needed."
)

NEW_FILE_WARNING = (
    "The data file {} is not in the checkpoint, so it counts as a new one. It is trained only if "
    "it comes after all finished files: put new files last. If it is a finished file under "
    "another name, it is trained twice: restore its name, or match files by position with `for "
    "number, path in enumerate(all_paths)`."
)

MAX_LABEL_LENGTH = 4096
"""A longer label cannot be a path (PATH_MAX), so its digest tells the iterations apart as well."""

COMPARED_BYTES = 1 << 14
"""Files are compared by their size, and by so many bytes at their start, middle and end.

Rank 0 reads them while the others wait, so hashing whole data files would cost too much.
"""

MAX_LISTED_FILES = 1000
COMPARED_FILES = 8
"""A folder is compared by the sizes of its first files, and by the largest of those.

The first and last entries would not do: in Zarr stores they may be metadata, alike in all stores.
"""

TEMPORARY_NAME = re.compile(r"tmp(\w{8}|\.\w{10})(\..*)?")
"""The names that Python's tempfile and the command mktemp give by default."""


class LoopHistory:
    """The loops so far, the same on all ranks.

    Attributes:
        records: the first loop at each place, the latest, and those that have an `end`, unless
            `counted` has merged them.
        ahead: the checkpoint's records that the program has not reached; the last is its own loop.
        calls, called: the number of loops that this start has called, and their places.
        contents: by a loop's path, the result of `content_of` in the latest start that had it.
    """

    def __init__(self, warn: Callable[[str], None], is_saved: bool):
        self.records: list[LoopRecord] = []
        self.ahead: list[LoopRecord] = []
        self.calls = 0
        self.called: set[str] = set()
        self.is_catching_up = False
        self.contents: dict[str, str] = {}
        self.counted = CountedLoops()
        self._warn = warn
        self._is_saved = is_saved
        self._rounds: set[Hashable] = set()  # of the loops of this start that have a record
        self._may_jump: set[str] = set()  # places whose calls were all of merged iterations
        self._latest_statement = ""
        self._skipped_names: dict[str, LoopRecord] = {}  # of finished loops that were not called

    def resume(self, about: Mapping[str, Any], step: int, is_branch: bool) -> None:
        """Begin to catch up with a checkpoint, which may have no records."""
        self.ahead = [LoopRecord(**fields) for fields in about["loops"]]
        self.counted.resume(self.ahead, about["merged_loops"])
        self._saved_places = {loop.place for loop in self.ahead}
        self._saved_contents: dict[str, str] = about["contents"]
        # A copy, since this start overwrites the digests, and `_by_path` compares old with new.
        self.contents = dict(self._saved_contents)
        self._step = step
        self._is_branch = is_branch
        self._has_passed_steps = False
        self.is_catching_up = True

    def begin(self, loop: LoopRecord, statement: str) -> LoopRecord | None:
        """Add the program's next loop. Return the checkpoint's record of the loop, if any.

        `statement` is the place that the loop would have without a name.

        Raises: CheckpointError if the loop does not fit the checkpoint's loops.
        """
        loop.number = self.calls
        saved = None
        if self.ahead:
            if loop.place not in self._saved_places:
                self._match_by_order(loop)
            saved = self._catch_up(loop, statement)
            self._has_passed_steps |= not loop.is_behind(self._step)
        elif self.is_catching_up:
            # A checkpoint without records: the first loop that is not behind must be its own.
            self.is_catching_up = loop.is_behind(self._step)
        elif loop.name in self._skipped_names and not loop.outer and loop.name not in self.called:
            # A new loop has moved the resume past this finished one, which would be trained again.
            # Under a counter, or after an earlier call, the name just recurs in a new round, as
            # "validate" does in a program that has left out its finished epochs.
            raise misfit(self._skipped_names[loop.name], loop)
        is_first_call = loop.place not in self.called
        # Rounds that look alike can only be counted, which fails if the program skips some itself.
        # The first start warns too, while the program can still be changed, unless it saves nothing
        # to resume. `has_twin` warns a resume at a statement's first call, which may be its only
        # one; `_rounds` covers the later calls.
        has_twin = is_first_call and saved and saved.round in (other.round for other in self.ahead)
        if self._is_saved and (has_twin or loop.round in self._rounds):
            self._warn(ALIKE_ROUNDS_WARNING)
        self._latest_statement = statement
        self.calls += 1
        self.called.add(loop.place)
        if saved is not None:
            self.counted.replace(saved, loop)
            # With records still ahead, later loops have trained on from this one's end, so new
            # limits must not reopen it.
            loop.continue_from(saved, keeps_end=self.is_catching_up)
        elif self.is_catching_up:
            # This round is passed without a step, so it leaves nothing to record.
            return None
        # Merging goes by counters, and `Run.epochs` is known by its name or order instead. With a
        # name for each round every call is a first one, and would search all records in vain.
        self._drop_superfluous(loop, may_merge=not is_first_call and loop.kind != "epochs")
        self.records.append(loop)
        self._rounds.add(loop.round)
        return saved

    def _drop_superfluous(self, loop: LoopRecord, may_merge: bool) -> None:
        """Drop the records that no resume needs once this loop follows them.

        Otherwise each iteration of an outer loop would add a record to every checkpoint.
        """
        records = self.records
        dropped = []
        # A loop without an `end` has reached its total, which a resume sees from the step alone.
        # But a place's first record stays, for `require_same_epochs` and to make the place known.
        # So do a merged record, whose ranges would go with it, and one that keeps a checkpoint.
        is_repeat = len(records) > 1 and records[-1].place == records[-2].place
        is_needed = is_repeat and (records[-1].follows_code or records[-1] in self.counted)
        if is_repeat and records[-1].end is None and not is_needed:
            dropped.append(records.pop())
        if may_merge:
            dropped += self.counted.merge(records, loop)
        # Else the set would grow with each iteration, as the records would.
        self._rounds.difference_update(record.round for record in dropped)

    def require_reached(self) -> None:
        """Raise CheckpointError if a program that could train has missed an unfinished loop.

        A program whose loops are all behind only has too small totals, and gets a warning instead.
        """
        if self.ahead and self._has_passed_steps and not self.ahead[-1].has_ended(self._step):
            raise misfit(self.ahead[-1], "the end of the program")

    def last_end(self) -> int:
        """Return the step that the next total must exceed; -1 if any total will do.

        `steps` counts the whole run's steps, so a smaller total is a mistake: the loop is empty.
        """
        # The totals of loops that a resume passes were checked in the start that trained them. A
        # loop without limits ends wherever a stop comes, which may well be after the next total.
        if self.is_catching_up or not self.records or self.records[-1].limits == (None, None):
            return -1
        # `end` first: after an early stop, the next total may lie below the stopped loop's.
        return self.records[-1].end or self.records[-1].total or 0

    def require_same_epochs(
        self, loop: LoopRecord, saved_lengths: Mapping[str, int], lengths: Mapping[str, int]
    ) -> None:
        """Raise UsageError if the first total has changed with the length of a tracked loader.

        With `steps((epoch + 1) * len(loader))` and another number of ranks, the checkpoint's step
        would fall into another epoch.
        """
        total = self.ahead[0].total if self.ahead else None
        for name, length in lengths.items():
            before = saved_lengths.get(name, length)
            # A total that has changed by the same factor as the length was computed from it.
            if total and loop.total and length != before and total * length == loop.total * before:
                raise UsageError(
                    f"expected len({name}) to be {before:,} as in the checkpoint, since the total "
                    f"of the steps follows it, got {length:,}; resume with the same global batch, "
                    f"and in new runs loop over run.batches({name}, epochs)"
                )
            if length != before:
                self._warn(
                    f"len({name}) was {before:,} in the checkpoint and is {length:,} now. That "
                    "shifts a learning rate schedule that counts steps. Resume with the same "
                    "global batch size: the batch_size of a rank times the number of ranks."
                )

    def _match_by_order(self, loop: LoopRecord) -> None:
        """Give an edited program's loop the next records of its kind, best with its limits.

        An edit changes a function's checksum, and so all places in it. All records of the chosen
        statement move to the loop's place, so that its later rounds find their records without
        another guess.
        """
        # A record with a name belongs to that name, and one at a place that this start has called
        # belongs to that statement.
        free = [
            saved
            for saved in self.ahead
            if saved.kind == loop.kind
            and saved.name is None
            # A loop may get its name during a run. In a branch, a new name starts anew.
            and (not self._is_branch if loop.name else saved.place not in self.called)
            and not _are_other_statements(saved.place, loop.place)
        ]
        places = [saved.place for saved in free if saved.limits == loop.limits]
        # If only one statement has these limits, the match does not rest on the order. Giving the
        # loops names is the edit that the docs advise, so it gets no warning.
        if len(set(places)) > 1 and not loop.name:
            self._warn(
                "The program was edited since the checkpoint, so the resume identifies its "
                "training loops by their order. If you did not add, remove or reorder loops, no "
                "action is needed. If you did, it may skip an unfinished loop: undo that edit and "
                "resume from the same checkpoint."
            )
        # Without equal limits, a branch continues the checkpoint's own loop, which is the last.
        places += [saved.place for saved in (free[-1:] if self._is_branch else free)]
        for saved in free:
            if saved.place == places[0]:
                saved.place = loop.place
                self._saved_places.add(loop.place)

    def _catch_up(self, loop: LoopRecord, statement: str) -> LoopRecord | None:
        """Move past a loop's record and return it, or past all if the loop comes after them.

        Returns None too, and stays where it is, for a finished round that has no record of its own.
        `statement` is as for `begin`.
        """
        last = self.ahead[-1]
        if merged := self.counted.next_by_order(loop, self.ahead):
            return merged
        saved = self._record_of(loop)
        if saved is None and (loop.is_behind(self._step) or self._was_left_out(loop, statement)):
            return None
        if saved is not None and self.counted.covers(saved, loop):
            self._may_jump.add(loop.place)  # the records before its own are still ahead
            return None
        self._may_jump.discard(loop.place)
        is_unfinished = not last.has_ended(self._step)
        # Later loops began where this one ended, so only the checkpoint's own loop may grow. A loop
        # of `steps` that gets here was stopped or is behind, so its total no longer matters.
        if saved not in (None, last):
            # Fewer steps are fine: a program may pass those that are left, as steps=N - run.step.
            has_more_steps = (loop.total or 0) > (saved.total or 0)
            if loop.has_batches and (loop.epochs != saved.epochs or has_more_steps):
                raise misfit(saved, loop)
        # Any loop may follow one that has ended, and a branch is meant to train otherwise.
        elif is_unfinished and not self._is_branch:
            # A loop of `steps` can take over from another, but a position in the data would be
            # lost.
            if saved is None and (loop.has_batches or last.has_batches):
                raise misfit(last, loop)
            # One of the two may differ within the same round: `number` if the program leaves out
            # finished rounds, and `outer` if an edit has added or removed a `for`.
            is_other_round = loop.number != last.number and loop.outer != last.outer
            if loop.limits != last.limits or is_other_round:
                self._warn(
                    f"The checkpoint was saved in {last}, but the run resumes in {loop} and trains "
                    "to that loop's end. If you meant to change the loop, no action is needed. "
                    f"Otherwise {CHANGED_LOOPS_ADVICE}."
                )
        index = len(self.ahead) if saved is None else self.ahead.index(saved)
        skipped = self.ahead[:index]
        # A finished loop without an `end` is empty by its total, and so cannot be trained again.
        self._skipped_names |= {one.name: one for one in skipped if one.name and one.end}
        # Records that this start has left out stay, since the next start may call their loops.
        self.records += skipped
        del self.ahead[: index + 1]
        self.is_catching_up = bool(self.ahead)
        return saved

    def _record_of(self, loop: LoopRecord) -> LoopRecord | None:
        """Return the record ahead that is the loop's own, or that stands for it."""
        here: Iterable[LoopRecord] = (saved for saved in self.ahead if saved.place == loop.place)
        # A program may begin at any round, as with range(first, N). After that, batches must follow
        # in order: else the rounds after an early stop would match those of the next phase. A loop
        # of `steps` may always jump, since records that fit no call may lie before its own.
        is_first_call = loop.place not in self.called or loop.place in self._may_jump
        may_jump = is_first_call or not loop.has_batches
        if not may_jump:
            here = itertools.islice(here, 1)
        fitting = (saved for saved in here if self._is_record_of(loop, saved, may_jump))
        return self._by_path(loop, list(fitting)) if loop.paths else next(fitting, None)

    def _is_record_of(self, loop: LoopRecord, saved: LoopRecord, may_jump: bool) -> bool:
        """Return whether a record at the loop's place fits its round. `_by_path` compares paths."""
        if saved.kind != loop.kind:
            return False
        if loop.kind == "epochs":  # its `outer` only serves a warning
            return True
        if loop.is_behind(self._step):
            # Its total identifies a finished loop of `steps`, whose record may have been dropped.
            return saved.total == loop.total
        # A loop of `steps` that was not stopped has nothing to restore. Its record matters only if
        # it is the checkpoint's own, where the resume arrives.
        if not saved.has_batches and saved.end is None:
            return saved is self.ahead[-1]
        # A merged record also fits the counters of the iterations that it stands for. Such a match
        # lets the next call jump, so a round that must follow in order does not get it.
        outer = loop.outer if may_jump and self.counted.covers(saved, loop) else saved.outer
        rounds = ((outer, loop.outer), (saved.words, loop.words))
        # If an edit has added or removed a `for`, the values cannot be compared, and order decides.
        return all(then == now or len(then) != len(now) for then, now in rounds)

    def _by_path(self, loop: LoopRecord, fitting: list[LoopRecord]) -> LoopRecord | None:
        """Return the record whose files have the loop's content, and whose paths end most alike.

        Files may have been copied to other names, and a folder may have moved.
        """
        content = [self.contents.get(path) for path in loop.paths]
        # `any`: without it, all absent or empty files would be copies of each other.
        copies = [
            saved
            for saved in fitting
            if any(content) and content == [self._saved_contents.get(path) for path in saved.paths]
        ]
        best = max(copies or fitting, key=lambda saved: _common_ends(saved, loop), default=None)
        # Several files with equal content do not tell which of them this is; a common name does.
        if best is None or len(copies) == 1 or _common_ends(best, loop):
            return best
        # No content has decided. Names cannot tell a temporary copy of a finished file from the
        # next file of a program that leaves out finished ones; run.md has the table.
        folders = [list(map(os.path.dirname, one.paths)) for one in (best, loop)]
        is_compared = any(content) and any(map(self._saved_contents.get, best.paths))
        is_temporary = any(TEMPORARY_NAME.fullmatch(os.path.basename(path)) for path in loop.paths)
        # A temporary file whose content was compared, and differs, is known to be no copy.
        may_be_copy = copies or (is_temporary and not is_compared)
        # A path in another folder may be a moved file. And while the checkpoint's loop is
        # unfinished, a new file would drop that loop's position in the data.
        if not may_be_copy and folders[0] == folders[1] and self.ahead[-1].has_ended(self._step):
            self._warn(NEW_FILE_WARNING.format(loop.paths[-1]))
            return None
        # A single record without paths leaves nothing to confuse.
        if len(fitting) > 1 or best.paths:
            self._warn(ALIKE_ROUNDS_WARNING)
        return best

    def _was_left_out(self, loop: LoopRecord, statement: str) -> bool:
        """Return whether a loop without a record is a merged round, or after an early stop.

        A resume does not repeat the decision to `break`, so the outer loop goes on to rounds that
        the first start never made. These must stay empty, and not count as new loops.

        `statement` is as for `begin`: unlike the place, it ignores the name.
        """
        last = self.ahead[-1]
        is_merged = any(self.counted.covers(saved, loop) for saved in self.ahead)
        # The limit ends an endless outer loop. Merged rounds were really made, however many.
        if loop.number > last.number + MAX_LEFT_OUT and not is_merged:
            raise misfit(last, loop)
        # With a name for each round, a further round has an unknown place, but the same statement.
        # Without a counter, as in `for name in phases`, a new name is a new phase instead.
        if loop.name and loop.outer and statement == self._latest_statement:
            return True
        # New batches cannot come after the checkpoint's loop while that is unfinished, so this
        # round must lie before it, even as its statement's first call.
        cannot_follow = loop.has_batches and not last.has_ended(self._step)
        # A statement that the checkpoint lacks is new. One that this start has called already is
        # going on beyond its recorded rounds.
        return loop.place in self._saved_places and (loop.place in self.called or cannot_follow)


def shortened(label: str) -> str:
    """Return a label as a record holds it: a long text would be copied into every checkpoint."""
    if len(label) <= MAX_LABEL_LENGTH:
        return label
    # The start keeps the label readable. `ascii` escapes surrogates, which `encode` refuses.
    return f"{label[:40]}...{checksum(ascii(label).encode())}"


def contents_of(paths: Iterable[str], comm: Communicator) -> dict[str, str]:
    """Return digests of files. Only rank 0 reads, so that all ranks match the same records."""
    return comm.on_root(lambda: {path: content_of(path) for path in paths})


def content_of(path: str) -> str:
    """Return a digest of parts of a file, or of a folder's largest files; "" if there are none.

    It recognizes a finished file under another name. Empty files give "", since all would match.
    Errors give "" too: any string with a slash arrives here, and need not be a readable path.
    """
    # A string with a null byte raises ValueError.
    with contextlib.suppress(OSError, ValueError):
        inner = (os.path.join(top, name) for top, _, names in _sorted_walk(path) for name in names)
        files = [*itertools.islice(inner, MAX_LISTED_FILES)] if os.path.isdir(path) else [path]
        # Reading a pipe would take the program's data.
        sizes = {file: os.path.getsize(file) for file in files if os.path.isfile(file)}
        parts = [ascii([*sizes.values()]).encode()]
        for name in sorted(sizes, key=sizes.__getitem__, reverse=True)[:COMPARED_FILES]:
            with open(name, "rb") as file:
                for offset in (0, sizes[name] // 2, max(0, sizes[name] - COMPARED_BYTES)):
                    parts.append(os.pread(file.fileno(), COMPARED_BYTES, offset))
        return checksum(b"".join(parts)) if any(sizes.values()) else ""
    return ""


def _sorted_walk(folder: str) -> Iterator[tuple[str, list[str], list[str]]]:
    """Walk in sorted order, since a copy of the folder may list its entries in another."""
    for top, folders, names in os.walk(folder):
        folders.sort()
        yield top, folders, sorted(names)


def _common_ends(a: LoopRecord, b: LoopRecord) -> int:
    """Return how many names the paths of two loops have in common at their ends.

    The ends stay when a folder moves. The last name alone may be "data.npy" in all of them.
    """
    # Not strict: an edit may have added or removed a `for` over paths.
    pairs = zip(a.paths, b.paths, strict=False)
    backwards = ([PurePath(path).parts[::-1] for path in pair] for pair in pairs)
    return sum(len(common_prefix(pair)) for pair in backwards)


def _are_other_statements(a: str, b: str) -> bool:
    """Return whether two places first differ within a function that is the same in both.

    That function was not edited, so the places are two different statements, and not one that has
    moved. A common "@" means that the checksum before it is equal.
    """
    common = common_prefix([a, b])
    return "@" in common.rpartition("/")[2]


def misfit(expected: LoopRecord, got: object) -> CheckpointError:
    """Return the error for a program whose loops are not those of its checkpoint."""
    return CheckpointError(
        f"expected {expected} as in the checkpoint, got {got}; call the same loops as before, or "
        "start afresh with --resume never"
    )
