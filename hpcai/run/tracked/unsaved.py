"""Values that a model computes with, and that only its program can make.

These are arrays in closures and globals, a module's tensors outside its state dict, and the static
fields of pytrees. A checkpoint holds their digests, so that a resume can name those that differ.

If such a value is random and unseeded, or training changes it, a resumed model silently computes
something else. The digests only lead to a warning, so no function here may end a run.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

from hpcai.checkpoint.shards import checksum
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.common.text import name_list
from hpcai.run.tracked import arrays, kinds
from hpcai.run.tracked.tree import ARRAY, StateNode, digest_of_text, nodes

MAX_VALUES = 500
"""Bounds the time of a search and the digests in a checkpoint. Later values go unchecked."""
MAX_ELEMENTS = 1 << 16
"""Only a corner of an array is compared, since a closure may hold a whole data set."""

Named = Iterable[tuple[str, Any]]


def in_tree(tree: StateNode, name: str) -> Named:
    """Yield the unsaved values within tracked state, with their paths."""
    for path, node in nodes(tree, name):
        if kinds.is_module(node.source):
            yield from in_code(node.source, path, set())
        elif node.kind == "pytree":
            for key, value in getattr(node.source, "__dict__", {}).items():
                # An attribute that is no child is a static field. Only simple types print alike in
                # every start.
                if key not in node.members and type(value) in (int, float, str):
                    yield f"{path}.{key}", value


def in_code(value: Any, name: str, seen: set[int]) -> Named:
    """Yield the unsaved arrays of a module, a function, or a tuple of these such as a Model.

    `seen` has the ids of the visited objects, since functions may refer to each other.
    """
    if id(value) in seen:
        return
    seen.add(id(value))
    if isinstance(value, tuple):
        for member in value:
            yield from in_code(member, name, seen)
    elif kinds.is_module(value):
        for path, module in value.named_modules(prefix=name):
            # The other buffers are in the state dict.
            transient = module._non_persistent_buffers_set
            buffers = {key: x for key, x in module._buffers.items() if key in transient}
            # `vars` has the tensors that are plain attributes, which no state dict holds either.
            yield from _arrays_among(vars(module) | buffers, path)
    elif callable(value):
        # This fails for a callable that is no function, a closure's variable that is not set yet,
        # or an odd `__getattr__`.
        with contextlib.suppress(Exception):
            function = inspect.unwrap(value)
            scopes = inspect.getclosurevars(function)
            variables = dict(scopes.nonlocals)
            # A library's own arrays are not the program's. But its closures are followed, since a
            # wrapper, such as JAX's `grad`, holds the program's function there.
            is_installed = "-packages/" in function.__code__.co_filename
            # hpcai is also matched by name, since it may run from a source directory.
            if not is_installed and not str(function.__module__).startswith("hpcai."):
                variables |= scopes.globals
                yield from _arrays_among(variables, function.__name__)
            for key, member in variables.items():
                yield from in_code(member, key, seen)


def _arrays_among(variables: Mapping[str, Any], path: str) -> Named:
    """Yield the arrays, except those that require a gradient: parameters are saved anyway."""
    for key, value in variables.items():
        cls: type = type(value)
        if arrays.library_of(cls) and not getattr(value, "requires_grad", False):
            yield f"{path}.{key}", value


@advisory(dict)
def digests(values: Named) -> dict[str, str]:
    """Return a digest for each name; values of one name share it.

    Names can repeat, since two functions may have the same name.
    """
    found: dict[str, str] = {}
    for name, value in islice(values, MAX_VALUES):
        if (text := _text_of(value)) is not None:
            found[name] = digest_of_text(f"{found.get(name)} {text}")
    return found


@advisory()
def _text_of(value: Any) -> str | None:
    """Return a number as text, or a digest of an array; None for one that is sparse, say."""
    if kinds.describe(value, "").kind != ARRAY:
        return f"{value}"
    # Slice every axis: flattening could copy the whole array. The `...` keeps an array without
    # dimensions an array. With `edge` elements on each axis, the corner has at most MAX_ELEMENTS.
    edge = int(MAX_ELEMENTS ** (1 / max(value.ndim, 1)))
    corner = value[(*[slice(edge)] * value.ndim, ...)]
    return checksum(arrays.as_bytes(arrays.host(corner)))


@advisory()
def warn_of_changes(saved: Mapping[str, str], values: Named) -> None:
    """Name the values that differ from their digests in a checkpoint.

    A name that the program lacks is skipped: a model may create a cache only in its first step.
    """
    present = digests(values)
    if changed := [name for name in saved if present.get(name, saved[name]) != saved[name]]:
        log.warn(
            f"No checkpoint holds {name_list(changed)}, and the values now differ from those "
            "before the restart, so the results will differ too. If a value is created at random, "
            "use a fixed seed. If training changes it, save it with register_buffer() or "
            "run.track()."
        )
