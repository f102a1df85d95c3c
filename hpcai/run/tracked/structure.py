"""Checks whether a program's state has the structure of a checkpoint's.

State may change its structure while it runs: a list grows, an optimizer makes its moments in the
first step. So a checkpoint has the digest of the structure with which its run began. A program that
tracks that structure again, or the saved one, gets the saved state. Any other structure is that of
another program, and is refused.

The *structure* is the paths of a tree with their dtypes, shapes and kinds, but no values.
*Settings* are its plain values, such as a learning rate.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator, Sequence

from hpcai.common.log import advisory
from hpcai.common.text import counted, short_repr
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.tracked import arrays, kinds, merging
from hpcai.run.tracked.declarations import is_sharded_object
from hpcai.run.tracked.kinds import KEY, KINDS, LOADER, OBJECT, PARAMETERS, loader_position
from hpcai.run.tracked.tree import (
    ARRAY,
    PLAIN,
    StateNode,
    array_leaves,
    describe_array,
    digest_of_all,
    digests,
    is_shard,
    nodes,
    path_of,
    unwrapped,
)

Structure = dict[str, str]
"""Path -> a description, for a tree's leaves and the objects that only the program can make."""

MAX_SETTINGS = 500
"""How many plain values of a name are compared with those of the run's first start.

Every checkpoint stores them, and a tracked dict may be large. Later ones only miss a warning.
"""


def structure_of(tree: StateNode, name: str, axis: int | None = None) -> Structure:
    """Return a tree's structure. `axis` is None unless the state is sharded."""
    return dict(_entries(tree, name, axis, is_exported=False))


def _entries(
    node: StateNode, path: str, axis: int | None, is_exported: bool
) -> Iterator[tuple[str, str]]:
    """Yield the path and a description of each entry that makes up the state's structure.

    `is_exported` says whether the node lies within an object's copy of its state, as a state dict.
    """
    if node.kind == ARRAY:
        yield path, f"an array of {describe_array(node.content, axis)}"
        return
    if _needs_source(node):
        yield path, _describe_object(node)
    elif not is_exported:  # an object's own settings may differ between versions of its library
        if node.kind == PLAIN:
            yield path, "a number or text"
        elif isinstance(node.content, list):
            yield path, counted(len(node.content), "plain value")
    for key, member in node.members.items():
        is_member_exported = is_exported or KINDS[node.kind].exports
        yield from _entries(member, path_of(path, key), axis, is_member_exported)


def _needs_source(node: StateNode) -> bool:
    """Return whether a resume needs the program's object, since checkpoints name no classes."""
    return node.kind in KINDS and KINDS[node.kind].needs_source


def _describe_object(node: StateNode) -> str:
    """Return an object's kind and content, such as a generator's algorithm.

    Checkpoints hold digests of these strings, so another wording could refuse stored runs.
    """
    article = "an" if node.kind[0] in "aeiou" else "a"
    if node.content is None:
        return f"{article} {node.kind}"
    return f"{article} {node.kind} ({node.content})"


@advisory(dict)
def settings_of(tree: StateNode, name: str) -> dict[str, str]:
    """Return a tree's first plain values as strings, by path.

    A resume compares them to warn of edits that it overwrites. Random generators are left out,
    since their numbers are state that nobody has set.
    """
    return dict(itertools.islice(_settings(tree, name), MAX_SETTINGS))


def _settings(node: StateNode, path: str) -> Iterator[tuple[str, str]]:
    if node.kind == PLAIN or isinstance(node.content, list):
        # The path is shown to the user, who never wrote this level.
        yield path.replace("['state_dict']", ""), short_repr(node.content)
    elif not merging.is_random(node):
        for key, member in node.members.items():
            yield from _settings(member, path_of(path, key))


def objects_of(tree: StateNode) -> str:
    """Return the classes of a tree's optimizers, schedulers and the like, with their sizes.

    By this string a resume tells a later phase's optimizer from an earlier one of the same name.
    Modules are left out, since DDP or torch.compile may change their class between starts.
    """
    found = []
    for _, node in nodes(tree, ""):
        if node.kind == OBJECT and not kinds.is_module(node.source):
            found.append(type(node.source).__name__)
            # An optimizer. Phases may use the same class, and differ only in the parameters.
            if PARAMETERS in node.members:
                shapes = node.members[PARAMETERS].content
                found[-1] += f" of {counted(len(shapes), 'parameter')} {short_repr(shapes)}"
    return ", ".join(found)


def module_paths(tree: StateNode, name: str, members: str) -> set[str]:
    """Return the paths of the "parameters" or the "buffers" of a tree's PyTorch modules."""
    paths = set()
    for path, node in nodes(tree, name):
        if kinds.is_module(node.source):
            # A state dict lists a tied tensor under each of its names.
            named = getattr(node.source, f"named_{members}")(remove_duplicate=False)
            paths |= {path_of(path_of(path, "state_dict"), key) for key, _ in named}
    return paths


def buffer_paths(tree: StateNode, name: str) -> set[str]:
    """Return the paths of the arrays in which models keep statistics of their rank's batches.

    These may differ between ranks without a declaration, or no model with BatchNorm could be
    tracked as it is. They are PyTorch's buffers, Flax's batch statistics and Equinox's State.
    """
    paths = module_paths(tree, name, "buffers")
    for path, node in nodes(tree, name):
        is_of_nnx = arrays.is_subclass(type(node.source), "flax.nnx", "BatchStat")
        is_of_equinox = arrays.is_subclass(type(node.source), "equinox.nn", "State")
        # Flax Linen has no class for them, only the collection name "batch_stats", which may be a
        # tracked name or a dict's key.
        if is_of_nnx or is_of_equinox or path.endswith(("batch_stats", "['batch_stats']")):
            paths.update(array_leaves(node, path))
    return paths


def require_matching(
    current: Structure, saved: Structure, initial_digests: Sequence[str], checkpoint_path: str
) -> None:
    """Raise CheckpointError unless a program's structure is the saved one, or an initial one.

    Args:
        current: the structure of the program's state.
        saved: the structure in the checkpoint.
        initial_digests: those of the structures with which the run began.
        checkpoint_path: for the message.
    """
    if digest_of_all(current) in initial_digests:  # a digest may include the wrappers' names
        return
    current = unwrapped(current)
    saved = unwrapped(saved)
    if current == saved or digest_of_all(current) in initial_digests:
        return
    changed = [path for path in current if path in saved and current[path] != saved[path]]
    added = [path for path in current if path not in saved]
    missing = [path for path in saved if path not in current]
    # A changed shape tells the user most, so it is named first.
    path = (changed or added or missing)[0]
    raise mismatch_error(
        path, saved.get(path, "nothing"), current.get(path, "nothing"), checkpoint_path
    )


def mismatch_error(path: str, saved: str, current: str, checkpoint_path: str) -> CheckpointError:
    """Return the error for state that does not fit the checkpoint at `checkpoint_path`."""
    return CheckpointError(
        f"{path}: expected {saved}, as in checkpoint {checkpoint_path}, got {current}; track what "
        "that run tracked, or start afresh with --resume never"
    )


def require_restorable(tree: StateNode, name: str, tracked: Structure) -> None:
    """Raise UsageError if a tree has an object that a resume could not make.

    A restarted program has only the objects that it gives to `track`, whose structure is `tracked`.
    Refusing at the save tells the user at once, and not when the checkpoint is needed.
    """
    for path, node in nodes(tree, name):
        if _needs_source(node) and tracked.get(path) != _describe_object(node):
            raise UsageError(
                f"{path}: expected only arrays, plain values, and dicts, lists and tuples of them "
                f"to be added to tracked state, got {_describe_object(node)}, which a resume could "
                "not make; let it be there when you call track"
            )


def require_shardable(tree: StateNode, name: str, axis: int) -> None:
    """Raise UsageError unless a tree is a pytree of arrays that have this axis."""
    for path, node in nodes(tree, name):
        exports = node.kind in KINDS and KINDS[node.kind].exports
        # Nothing says which arrays of an arbitrary state dict are split along the axis.
        if exports and not is_sharded_object(node.source):
            raise UsageError(
                f"{path}: sharded expected arrays or pytrees of them, got "
                f"{type(node.source).__name__}; use per_rank"
            )
        is_sharded_array = node.kind == ARRAY and is_shard(node.content, axis)
        if is_sharded_array and not -node.content.ndim <= axis < node.content.ndim:
            raise UsageError(
                f"{path}: sharded expected an array with an axis {axis}, got "
                f"{describe_array(node.content)}"
            )
    # Single values may be replicated beside sharded arrays. One alone has nothing to split, so the
    # program probably means `per_rank`.
    if tree.kind == PLAIN or (tree.kind == ARRAY and not is_shard(tree.content, axis)):
        raise UsageError(
            f"{name}: sharded expected an array with an axis {axis}, got a single value; use "
            "per_rank"
        )


class RestoreCheck:
    """Finds what would fail or go wrong in `restore`, before anything is changed.

    One instance sees all names of a resume, since two names may share an object.
    """

    def __init__(self, checkpoint_path: str):
        self._checkpoint_path = checkpoint_path
        # By the id of a program's object: its first path, and its current and saved nodes there.
        # The current node keeps the object alive, so that no other object gets that id.
        self._targets: dict[int, tuple[str, StateNode, StateNode]] = {}

    def target(
        self, current: StateNode | None, saved: StateNode, path: str, in_place: bool = True
    ) -> StateNode | None:
        """Return the tree into which `saved` is restored.

        That is `current`, but with a copy of each container that stands for two different saved
        values. A program may begin with `average = params`, and let the two diverge. Restored into
        the one container, the second value would overwrite the first. Without `in_place` the
        restore makes new containers and arrays, so sharing those is harmless.

        Raises: CheckpointError, DataError, UsageError.
        """
        # Where the program has an array, that array's library takes the values. Otherwise the saved
        # library must make one.
        if saved.kind == ARRAY and (current is None or current.kind != ARRAY):
            arrays.require_imported(saved.library_name, path)
        # A value of another kind, such as a placeholder None, is replaced and not loaded into.
        if current is not None and kinds.takes_in_place(current, saved):
            self._require_loadable(current, saved, path)
            other_path = self._conflicting_path(current, saved, path) if in_place else ""
            if other_path:
                current = _unshare(current, path, other_path)
        if saved.kind in KINDS and KINDS[saved.kind].exports:
            # An exported state is restored into new containers, so sharing within it is harmless.
            in_place = False
        members = {} if current is None else dict(current.members)
        for key, member in saved.members.items():
            target = self.target(members.get(key), member, path_of(path, key), in_place)
            if target is not None:
                members[key] = target
        if current is None or not members:
            return current
        return current._replace(members=members)

    def _require_loadable(self, current: StateNode, saved: StateNode, path: str) -> None:
        """Check that a loader or an object with parameters can take its saved state."""
        if saved.kind == LOADER:
            state = {key: member.content for key, member in saved.members.items()}
            loader_position(current.source, state)  # raises if the loader cannot go there
        # Only optimizers have PARAMETERS, and the saved object may be of another class.
        if saved.kind == OBJECT and PARAMETERS in current.members and PARAMETERS in saved.members:
            # PyTorch's `load_state_dict` matches state to parameters by position, and checks no
            # shapes.
            saved_shapes = _list_items(saved.members[PARAMETERS])
            current_shapes = _list_items(current.members[PARAMETERS])
            shapes = itertools.zip_longest(saved_shapes, current_shapes, fillvalue="none")
            for number, (expected, got) in enumerate(shapes):
                if expected != got:
                    raise mismatch_error(
                        path,
                        f"{expected} as the shape of parameter {number:,}",
                        got,
                        self._checkpoint_path,
                    )

    def _conflicting_path(self, current: StateNode, saved: StateNode, path: str) -> str:
        """Return the path at which the same object takes another value; empty if there is none.

        It records the first path at which each of the program's objects is seen. Sharing is fine
        if the saved values are equal, as those of tied weights are.
        """
        is_jax_array = current.kind == ARRAY and current.library_name == "jax"
        if current.kind in (PLAIN, KEY) or is_jax_array:  # these are never changed in place
            return ""
        first_path, _, first_saved = self._targets.setdefault(
            id(current.source), (path, current, saved)
        )
        # A name that is restored a second time meets its own entry. `is` spares the digests.
        if (
            first_path == path
            or first_saved is saved
            or digests(first_saved, "") == digests(saved, "")
        ):
            return ""
        return first_path


def _list_items(node: StateNode) -> list[str]:
    """Return the items of a list of strings, even if a merge has turned them into members."""
    return node.content or [member.content for member in node.members.values()]


def _unshare(current: StateNode, path: str, other: str) -> StateNode:
    """Return the node with a shallow copy of its container.

    Raises: CheckpointError for an array or an object. The program expects those to be restored in
    place, and would go on using the shared one.
    """
    if current.kind == ARRAY or KINDS[current.kind].exports:
        noun = "array" if current.kind == ARRAY else "object"
        raise CheckpointError(
            f"{path}: expected an {noun} of its own, since it differs from {other} in the "
            "checkpoint, got the same one for both; track a copy"
        )
    return current._replace(source=copy.copy(current.source))
