"""Whether a program's state is that of a checkpoint.

State may change its structure while it runs: a list grows, an optimizer makes its moments in the
first step. So a checkpoint has the digest of the structure with which its run began. A program that
tracks that structure again, or the saved one, gets the saved state. Any other structure is that of
another program, and is refused.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator, Sequence

from hpcai.core.text import counted
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.tracked import arrays
from hpcai.run.tracked.declarations import ShardedObject
from hpcai.run.tracked.kinds import KEY, KINDS, LOADER, OBJECT, PARAMETERS
from hpcai.run.tracked.tree import (
    ARRAY,
    PLAIN,
    StateNode,
    array_form,
    digest_of_all,
    digests,
    is_cut,
    nodes,
    path_of,
)

Structure = dict[str, str]
"""By path, in words: a tree's leaves, and the objects that only the program can make."""


def structure_of(tree: StateNode, name: str, axis: int | None = None) -> Structure:
    """Return a tree's structure. axis: of sharded state."""
    return dict(_entries(tree, name, axis, is_exported=False))


def _entries(
    node: StateNode, path: str, axis: int | None, is_exported: bool
) -> Iterator[tuple[str, str]]:
    if node.kind == ARRAY:
        yield path, f"an array of {array_form(node.content, axis)}"
        return
    if _needs_source(node):
        yield path, _object_in_words(node)
    elif not is_exported and node.kind == PLAIN:
        # an object's own settings may differ between versions of its library
        yield path, "a number or text"
    elif not is_exported and isinstance(node.content, list):
        yield path, counted(len(node.content), "plain value")
    for key, member in node.members.items():
        yield from _entries(
            member, path_of(path, key), axis, is_exported or KINDS[node.kind].exports
        )


def _needs_source(node: StateNode) -> bool:
    return node.kind in KINDS and KINDS[node.kind].needs_source


def _object_in_words(node: StateNode) -> str:
    article = "an" if node.kind[0] in "aeiou" else "a"
    return (
        f"{article} {node.kind}"
        if node.content is None
        else f"{article} {node.kind} ({node.content})"
    )


def require_fitting(
    own: Structure, saved: Structure, beginnings: Sequence[str], place: str
) -> None:
    """Raise CheckpointError unless a program's structure is the saved one, or one with which the
    run has begun.

    beginnings: the digests of those. place: the checkpoint's path.
    """
    if own == saved or digest_of_all(own) in beginnings:
        return
    changed = [path for path in own if path in saved and own[path] != saved[path]]
    path = (
        changed
        or [path for path in own if path not in saved]
        or [path for path in saved if path not in own]
    )[0]
    raise other_state(path, saved.get(path, "nothing"), own.get(path, "nothing"), place)


def other_state(path: str, saved: str, own: str, place: str) -> CheckpointError:
    """Return the error for state that does not fit the checkpoint at `place`."""
    return CheckpointError(
        f"{path}: expected {saved}, as in checkpoint {place}, got {own}; track what that run "
        "tracked, or start afresh with --resume never"
    )


def require_restorable(tree: StateNode, name: str, tracked: Structure) -> None:
    """Raise UsageError if a tree has an object that a resume could not make.

    tracked: the structure that `track` got.
    """
    for path, node in nodes(tree, name):
        if _needs_source(node) and tracked.get(path) != _object_in_words(node):
            raise UsageError(
                f"{path}: expected only arrays, plain values and nests of them to be added to "
                f"tracked state, got {_object_in_words(node)}, which a resume could not make; let "
                "it be there when you call track"
            )


def require_cuttable(tree: StateNode, name: str, axis: int) -> None:
    """Raise UsageError unless a tree is a nest of arrays that have this axis."""
    for path, node in nodes(tree, name):
        if (
            node.kind in KINDS
            and KINDS[node.kind].exports
            and not isinstance(node.source, ShardedObject)
        ):
            raise UsageError(
                f"{path}: sharded expected arrays or nests of them, got "
                f"{type(node.source).__name__}; use per_rank"
            )
        if (
            node.kind == ARRAY
            and is_cut(node.content, axis)
            and not -node.content.ndim <= axis < node.content.ndim
        ):
            raise UsageError(
                f"{path}: sharded expected an array with an axis {axis}, got "
                f"{array_form(node.content)}"
            )
    if tree.kind == PLAIN or (tree.kind == ARRAY and not is_cut(tree.content, axis)):
        raise UsageError(
            f"{name}: sharded expected an array with an axis {axis}, got a single value; use "
            "per_rank"
        )


class RestoreCheck:
    """Finds what would fail or go wrong in `restore`, before anything is changed.

    It sees all names of a resume.
    """

    def __init__(self, place: str):
        self._place = place
        self._targets: dict[int, tuple[str, StateNode, StateNode]] = {}

    def target(
        self, own: StateNode | None, saved: StateNode, path: str, in_place: bool = True
    ) -> StateNode | None:
        """Return the tree into which `saved` is restored: `own`, with copies of containers that
        stand for two saved values.

        That is the case after `average = params`.
        Raises: CheckpointError, DataError, UsageError.
        """
        if saved.kind == ARRAY and (own is None or own.kind != ARRAY):
            arrays.require_imported(saved.traits[0], path)
        if own is not None and own.kind == saved.kind:
            self._require_loadable(own, saved, path)
            if in_place and (other := self._other_value(own, saved, path)):
                own = _unshared(own, path, other)
        in_place = in_place and not (saved.kind in KINDS and KINDS[saved.kind].exports)
        members = {} if own is None else dict(own.members)
        for key, member in saved.members.items():
            if (
                target := self.target(members.get(key), member, path_of(path, key), in_place)
            ) is not None:
                members[key] = target
        return own._replace(members=members) if own is not None and members else own

    def _require_loadable(self, own: StateNode, saved: StateNode, path: str) -> None:
        if saved.kind == LOADER:
            own.source.position_in({key: member.content for key, member in saved.members.items()})
        if saved.kind == OBJECT and PARAMETERS in own.members and PARAMETERS in saved.members:
            shapes = itertools.zip_longest(
                *(_listed(node.members[PARAMETERS]) for node in (saved, own)), fillvalue="none"
            )
            for number, (expected, got) in enumerate(shapes):
                if expected != got:
                    raise other_state(
                        path, f"{expected} as the shape of parameter {number:,}", got, self._place
                    )

    def _other_value(self, own: StateNode, saved: StateNode, path: str) -> str:
        """Return the path at which the same object takes another value; empty if there is none."""
        if own.kind in (PLAIN, KEY) or own.traits[:1] == ("jax",):
            return ""
        first_path, _, first = self._targets.setdefault(id(own.source), (path, own, saved))
        return first_path if first is not saved and digests(first, "") != digests(saved, "") else ""


def _listed(node: StateNode) -> list[str]:
    """Return the texts of a list, which a merge has turned into members."""
    return node.content or [member.content for member in node.members.values()]


def _unshared(own: StateNode, path: str, other: str) -> StateNode:
    if own.kind == ARRAY or KINDS[own.kind].exports:
        raise CheckpointError(
            f"{path}: expected an {'array' if own.kind == ARRAY else 'object'} of its own, since "
            f"it differs from {other} in the checkpoint, got the same one for both; track a copy"
        )
    return own._replace(source=copy.copy(own.source))
