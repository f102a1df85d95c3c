"""The kinds of values that a run can track, and how each is split into a tree and joined again.

A value is *split* into its content (what it holds besides children) and its *members* (children by
key), and *joined* from them. The *source* is the program's own object. A join changes the source in
place where it can, because the program's variables, and objects such as an optimizer, still refer
to it. An object *exports* its state if it hands out a copy, as `state_dict` does.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import functools
import sys
from collections.abc import Callable, Hashable, Iterable, Mapping
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import WorkGroup
from hpcai.common.pytrees import MAX_DEPTH, KeyPath, format_path
from hpcai.common.text import one_line
from hpcai.errors import UsageError
from hpcai.reduce import GradientReducer
from hpcai.run.tracked import arrays
from hpcai.run.tracked.declarations import Declared
from hpcai.run.tracked.generators import GENERATORS, GeneratorType, NewSeed
from hpcai.run.tracked.tree import ARRAY, NO_MEMBERS, PLAIN, StateNode, bare_path

Members = Mapping[Hashable, Any]
Parts = tuple[Any, Members]
"""A value's content, and its members by key."""

_PLAIN_TYPES = frozenset({type(None), bool, int, float, complex, str, bytes})
_DICT_TYPES: dict[str, type] = {
    "OrderedDict": collections.OrderedDict,
    "Counter": collections.Counter,
}

_TORCH_PYTREE = "torch.utils._pytree"

FUNCTION = "function"
KEY = "key"
LOADER = "loader"
OBJECT = "object"

PARAMETERS = "parameters"
"""The member of an optimizer that lists the shapes of its parameters."""


class StateKind(NamedTuple):
    """A kind of value that has members.

    Attributes:
        matches: `matches(cls)` returns whether values of a class have this kind.
        split: `split(value)` returns its content and members. It raises TypeError, with the reason,
            if the value cannot be saved.
        join: `join(source, content, members)` returns the value with these parts. That is the
            program's object `source` itself if it can be changed. `source` may be None.
        needs_source: whether only the program can make such a value.
        exports: whether the members are a copy of the value's state, which is loaded as a whole.
        is_random: whether its content may be a NewSeed.
    """

    matches: Callable[[type], bool]
    split: Callable[[Any], Parts]
    join: Callable[[Any, Any, Members], Any]
    needs_source: bool = False
    exports: bool = False
    is_random: bool = False


@functools.lru_cache(256)
def _is_plain_type(cls: type) -> bool:
    """Return whether JSON, with the tags of encoding.py, gives values of this class back exactly.

    A subclass of a built-in type, such as an IntEnum, would lose its class. np.void, a row of a
    structured array, would lose its fields.
    """
    return cls in _PLAIN_TYPES or (issubclass(cls, np.generic) and cls is not np.void)


def _require_key(key: Any) -> None:
    """Raise TypeError unless a dict's key or a set's member can be stored in JSON and come back."""
    # Exact types only: a named tuple or an enum would come back without its class.
    if type(key) is tuple:
        for part in key:
            _require_key(part)
    elif type(key) not in _PLAIN_TYPES and not isinstance(key, np.generic):
        raise TypeError(f"a key of type {type(key).__name__}; use texts, numbers or tuples of them")


def _split_dict(value: dict[Hashable, Any]) -> Parts:
    # Most dicts have only plain keys, and need no Python call for each.
    if not _PLAIN_TYPES.issuperset(map(type, value)):
        for key in value:
            _require_key(key)
    return None, value


def _dict_kind(cls: type) -> StateKind:
    """Return the kind of a dict class. Refilling the source keeps a defaultdict's factory."""

    def join(source: Any, content: None, members: Members) -> Any:
        target = cls() if source is None else source
        target.clear()
        for key, member in members.items():  # a Counter's `update` would add
            target[key] = member
        return target

    return StateKind(lambda other: issubclass(other, cls), _split_dict, join)


def _split_sequence(value: Iterable[Any]) -> Parts:
    """Return a sequence's items as content if all are plain values, else as members by index."""
    items = list(value)
    item_types = set(map(type, items))
    if all(map(_is_plain_type, item_types)):  # a long list of losses stays one node
        return items, NO_MEMBERS
    return None, dict(enumerate(items))


def _items(content: list[Any] | None, members: Members) -> list[Any]:
    """Return the items of a sequence, from the parts that `_split_sequence` made."""
    if content is not None:
        return list(content)
    return [members[index] for index in range(len(members))]


def _refill(container: Any, items: list[Any]) -> Any:
    """Replace a container's items in place, so that the program's references see them."""
    container.clear()
    container.extend(items)
    return container


def _join_list(source: Any, content: list[Any] | None, members: Members) -> Any:
    return _refill([] if source is None else source, _items(content, members))


def _join_tuple(source: Any, content: list[Any] | None, members: Members) -> Any:
    # Only the source can tell a subclass, such as torch.Size: checkpoints name no classes.
    cls = tuple if source is None else type(source)
    return cls(_items(content, members))


def _split_deque(value: collections.deque[Any]) -> Parts:
    """Return `maxlen` as content, so that a deque which a resume has to make keeps its limit."""
    return value.maxlen, {"items": list(value)}


def _join_deque(source: Any, maxlen: int | None, members: Members) -> Any:
    target = collections.deque(maxlen=maxlen) if source is None else source
    return _refill(target, members["items"])


def _split_set(value: set[Any]) -> Parts:
    for member in value:
        _require_key(member)
    # A set's order differs between processes, whose digests must agree. Members of mixed types can
    # be sorted only by `repr`.
    return sorted(value, key=repr), NO_MEMBERS


def _join_set(source: Any, content: list[Any], members: Members) -> Any:
    if source is None:
        return set(content)
    source.clear()
    source.update(content)
    return source


@functools.cache
def _named_tuple(fields: tuple[str, ...]) -> Any:
    """Return a stand-in class with these fields, since a checkpoint cannot name the program's."""
    # The program's class may have been made with `rename`, whose fields, as "_1", need it again.
    return collections.namedtuple("Restored", fields, rename=True)


def _join_named_tuple(source: Any, content: None, members: Members) -> Any:
    """Return a named tuple of the source's class, or of a stand-in if the fields differ."""
    if source is None or set(source._fields) != members.keys():
        return _named_tuple(tuple(members))(*members.values())
    return source._make(members[field] for field in source._fields)


def _split_dataclass(value: Any) -> Parts:
    """Return the fields themselves. `dataclasses.asdict` would copy the arrays to restore into."""
    return None, {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _join_dataclass(source: Any, content: None, members: Members) -> Any:
    """Set a dataclass's fields and return it; a frozen one is copied first."""
    # Other code may share a frozen instance, or use it as a key, and counts on it not changing.
    target = copy.copy(source) if source.__dataclass_params__.frozen else source
    for field, member in members.items():
        # A frozen class's own `__setattr__` raises.
        object.__setattr__(target, str(field), member)
    return target


def _is_pytree(cls: type) -> bool:
    return "jax" in sys.modules and bool(sys.modules["jax"].tree_util.is_tree_node(cls))


def _holds_definitions(value: Any) -> bool:
    """Return whether a named tuple is a registered pytree, as the state of JAX's own optimizers.

    Such a tuple holds PyTreeDefs, which cannot be saved. Split as a pytree, it has only arrays.
    """
    has_definition = any(type(member).__name__ == "PyTreeDef" for member in value)
    return has_definition and _is_pytree(type(value))


def _children(pytree: Any) -> tuple[dict[Hashable, Any], Any]:
    """Return the children of a registered node of JAX by name, and its definition.

    Only one level is flattened, so that each child gets its own kind, and is restored in place.
    """
    tree_util = sys.modules["jax"].tree_util
    children, definition = tree_util.tree_flatten_with_path(
        pytree, is_leaf=lambda node: node is not pytree
    )
    # `keystr` writes an attribute as ".weight". Checkpoints hold the plain name.
    return {tree_util.keystr(path).lstrip("."): child for path, child in children}, definition


def _split_pytree(value: Any) -> Parts:
    """Return the children, and as content their names, so that a resume notices other fields."""
    children, _ = _children(value)
    return ", ".join(sorted(map(str, children))), children


def _join_pytree(source: Any, content: str, members: Members) -> Any:
    """Rebuild a node of JAX from the source's definition, which no checkpoint can hold."""
    children, definition = _children(source)
    joined = definition.unflatten(members[key] for key in children)
    # Programs change the objects of Flax NNX in place, and so do not take a new one from `track`.
    if arrays.is_subclass(type(source), "flax.nnx", "Variable"):
        source.update_from_state(joined)
    elif any(arrays.is_subclass(type(source), "flax.nnx", name) for name in ("Pytree", "Object")):
        vars(source).update(vars(joined))
    else:
        return joined
    return source


def _torch_children(pytree: Any) -> Any:
    """Return the direct children of a registered node of PyTorch, and its definition."""
    return sys.modules[_TORCH_PYTREE].tree_flatten(pytree, is_leaf=lambda node: node is not pytree)


def _split_prng_key(key: Any) -> Parts:
    """Return a typed key's algorithm and raw data, since numpy has no dtype for the key itself."""
    arrays.require_present(key)
    random = sys.modules["jax"].random
    return str(random.key_impl(key)), {"data": random.key_data(key)}


def _join_prng_key(source: Any, content: str | NewSeed, members: Members) -> Any:
    """Return a typed random key of JAX: the saved one, or for a NewSeed a new one of its shape."""
    random = sys.modules["jax"].random
    data = members["data"]
    if isinstance(content, NewSeed):
        data = np.random.SeedSequence(content.seed).generate_state(data.size).reshape(data.shape)
        # The NewSeed has taken the place of the algorithm's name, so only the source still tells.
        impl = None if source is None else random.key_impl(source)
        return random.wrap_key_data(data, impl=impl)
    return random.wrap_key_data(data, impl=content)


def _generator_kind(generator: GeneratorType) -> StateKind:
    """Return how the state of one library's random generator is saved and restored."""

    def join(source: Any, content: str | NewSeed, members: Members) -> Any:
        if isinstance(content, NewSeed):
            generator.seed(source, content.seed)
        else:
            generator.set_state(source, members["state"])
        return source

    return StateKind(
        matches=lambda cls: arrays.is_subclass(cls, generator.module, generator.name),
        split=lambda value: (generator.algorithm(value), {"state": generator.get_state(value)}),
        join=join,
        needs_source=True,
        exports=True,
        is_random=True,
    )


def loader_position(loader: Any, state: Members) -> dict[str, int]:
    """Give a loader the files of a state, and return the position in them. Not collective.

    The state may have listed the files by another rule, and its position counts in that order.

    Raises: DataError if the files have changed.
    """
    # A WorkGroup without a communicator is this rank alone.
    loader.find_files(state.get("files", ""), WorkGroup())
    return loader.position_in(state)


def _join_loader(source: Any, content: None, members: Members) -> Any:
    source.go_to(loader_position(source, members))
    return source


def is_module(value: Any) -> bool:
    """Return whether a value is a module of PyTorch."""
    return arrays.is_subclass(type(value), "torch.nn", "Module")


def is_optimizer(value: Any) -> bool:
    """Return whether a value is an optimizer of PyTorch."""
    return arrays.is_subclass(type(value), "torch.optim", "Optimizer")


def parameters_of(optimizer: Any) -> list[Any]:
    """Return an optimizer's parameters, in the order in which its state dict numbers them."""
    return [x for group in optimizer.param_groups for x in group["params"]]


def is_zero_optimizer(value: Any) -> bool:
    """Return whether a value is an optimizer of which each rank has some parameters' state."""
    return arrays.is_subclass(type(value), "torch.distributed.optim", "ZeroRedundancyOptimizer")


def lists_all_parameters(optimizer: StateNode) -> bool:
    """Return whether an optimizer's state dict is laid out as PyTorch's, for all its parameters.

    Only then can a ZeroRedundancyOptimizer's state be dealt out to another number of ranks. A
    subclass may have a format of its own.
    """
    entries = optimizer.members["state_dict"].members
    if not entries.keys() >= {"state", "param_groups"}:
        return False
    listed = [group.members.get("params") for group in entries["param_groups"].members.values()]
    # A group's "params" is a list of indices. A subclass that saves only its shard lists fewer.
    count = sum(len(node.content or ()) for node in listed if node is not None)
    return count == len(optimizer.members[PARAMETERS].content)


def _zero_class() -> Any:
    """Return PyTorch's own class, whose methods bypass a subclass's overrides."""
    return sys.modules["torch.distributed.optim"].ZeroRedundancyOptimizer


def _state_dict(value: Any) -> Any:
    """Return the state dict that an object's `load_state_dict` reads.

    ZeroRedundancyOptimizer's `state_dict` returns only what `consolidate_state_dict` has gathered,
    and gathering would put all ranks' state on one. So for this call, this rank's shard poses as
    the gathered state. That also serves a subclass that calls the method.
    """
    if not is_zero_optimizer(value):
        return value.state_dict()
    zero = _zero_class()
    # Save by the class that will load: a subclass's `load_state_dict` expects its own format. A
    # plain function that was assigned to the instance has no `__func__`.
    has_own_format = getattr(value.load_state_dict, "__func__", None) is not zero.load_state_dict
    # In this mode the local optimizer `optim` is made only during the first steps, so there is no
    # shard to take. A subclass with its own format may not need one.
    if value._overlap_with_ddp:
        if has_own_format:
            return value.state_dict()
        raise TypeError("a ZeroRedundancyOptimizer with overlap_with_ddp=True; leave that out")
    shards = [{"state": {}, "param_groups": groups} for groups in value._partition_parameters()]
    shards[value.rank] = value.optim.state_dict()
    gathered, value._all_state_dicts = value._all_state_dicts, shards
    try:
        return value.state_dict() if has_own_format else zero.state_dict(value)
    finally:
        value._all_state_dicts = gathered


def _has_state_dict(cls: type) -> bool:
    return hasattr(cls, "state_dict") and hasattr(cls, "load_state_dict")


def _split_object(value: Any) -> Parts:
    """Return no content, and as members the object's state dict and an optimizer's shapes.

    Raises: TypeError for a GradientReducer.
    """
    # A reducer's residuals differ between ranks, and only a whole name has a declaration.
    if isinstance(value, GradientReducer):
        raise TypeError(
            "a GradientReducer inside of other state; track it under a name of its own, as it is"
        )
    members: dict[Hashable, Any] = {"state_dict": _state_dict(value)}
    if is_optimizer(value):
        # load_state_dict matches an optimizer's state to the parameters by position, unchecked.
        members[PARAMETERS] = [str(tuple(x.shape)) for x in parameters_of(value)]
    return None, members


def _join_object(source: Any, content: None, members: Members) -> Any:
    """Load the saved state dict into `source`, zero a PyTorch object's gradients, and return it."""
    state = members["state_dict"]
    if is_module(source) and state.keys() != (own := source.state_dict()).keys():
        # DDP or torch.compile was added or removed since the checkpoint, which renames all keys.
        # If the model has an attribute `module` of its own, keys may share a bare path. Those are
        # paired in their order, which no wrapper changes.
        own_keys = collections.defaultdict(list)
        for key in own:
            own_keys[bare_path(key)].append(key)
        entries = list(state.items())
        state.clear()  # a new dict would lack PyTorch's `_metadata`
        for key, value in entries:
            candidates = own_keys[bare_path(key)]
            state[candidates.pop(0) if candidates else key] = value
    # The first test asks for the format of the saved state, and the second for the format that this
    # optimizer writes, and so reads.
    if is_zero_optimizer(source) and lists_all_parameters(describe(members, "")):
        if lists_all_parameters(describe(source, "")):
            source.load_state_dict(state)
        else:  # the state has PyTorch's format, but this subclass reads another
            _zero_class().load_state_dict(source, state)
        source.state.clear()  # loading leaves a second copy here, which no step reads
    else:
        source.load_state_dict(state)
    if is_module(source) or is_optimizer(source):
        # A repeated step must not add to the gradients of its first attempt. They are zeroed and
        # not dropped, since a program may keep the tensors, as views of a buffer that it reduces.
        source.zero_grad(set_to_none=False)
    return source


def _subclass_of(base: type) -> Callable[[type], bool]:
    return lambda cls: issubclass(cls, base)


KINDS: dict[str, StateKind] = {
    KEY: StateKind(
        lambda cls: cls.__name__ == "PRNGKeyArray",
        _split_prng_key,
        _join_prng_key,
        exports=True,
        is_random=True,
    ),
    LOADER: StateKind(
        lambda cls: arrays.is_subclass(cls, "hpcai.data.loading.loader", "Loader"),
        lambda value: (None, value.state()),
        _join_loader,
        needs_source=True,
        exports=True,
    ),
    **{
        f"{generator.module}.{generator.name}": _generator_kind(generator)
        for generator in GENERATORS
    },
    OBJECT: StateKind(
        _has_state_dict, _split_object, _join_object, needs_source=True, exports=True
    ),
    **{name: _dict_kind(cls) for name, cls in _DICT_TYPES.items()},
    "dict": _dict_kind(dict),
    "namedtuple": StateKind(
        lambda cls: issubclass(cls, tuple) and hasattr(cls, "_fields"),
        lambda value: (None, value._asdict()),
        _join_named_tuple,
    ),
    "tuple": StateKind(_subclass_of(tuple), _split_sequence, _join_tuple),
    "list": StateKind(_subclass_of(list), _split_sequence, _join_list),
    "deque": StateKind(_subclass_of(collections.deque), _split_deque, _join_deque),
    "set": StateKind(_subclass_of(set), _split_set, _join_set),
    "pytree": StateKind(_is_pytree, _split_pytree, _join_pytree, needs_source=True),
    "dataclass": StateKind(
        dataclasses.is_dataclass, _split_dataclass, _join_dataclass, needs_source=True
    ),
    "torch pytree": StateKind(
        lambda cls: cls in getattr(sys.modules.get(_TORCH_PYTREE), "SUPPORTED_NODES", ()),
        lambda value: (None, dict(enumerate(_torch_children(value)[0]))),
        lambda source, _, members: _torch_children(source)[1].unflatten(_items(None, members)),
        needs_source=True,
    ),
    FUNCTION: StateKind(  # a leaf of a pytree, such as an activation in Equinox
        lambda cls: any("__call__" in vars(base) for base in cls.__mro__),
        lambda value: (None, NO_MEMBERS),
        lambda source, content, members: source,
        needs_source=True,
    ),
}
"""A value has the first kind that matches, so special kinds precede general ones: a named tuple is
also a tuple, and a module is also callable. Checkpoints hold these names, so they must not change.
"""

DICTS = frozenset({"dict", *_DICT_TYPES})
"""These kinds can take each other's members, so the program's own class of dict stays."""


@functools.lru_cache(1024)
def _kind_of(cls: type, is_in_pytree: bool) -> str:
    """Return the kind of a class's values. Raises: TypeError if they have none.

    It is cached because `Run.repeat` describes the whole state in every step.
    """
    if _is_plain_type(cls):
        return PLAIN
    if cls is Declared:
        raise TypeError(
            "hpcai.sharded or hpcai.per_rank inside of other state; track it under a name of its "
            "own"
        )
    # A typed key of JAX passes for an array, but numpy cannot hold it.
    if not KINDS[KEY].matches(cls) and arrays.library_of(cls) is not None:
        return ARRAY
    for name, kind in KINDS.items():
        # Nothing of a function is saved. Outside of a pytree, accepting one would silently lose the
        # state of a callable object.
        if kind.matches(cls) and (is_in_pytree or name != FUNCTION):
            return name
    # As in track(rng=np.random).
    if cls is ModuleType:
        raise TypeError("a module; leave it out, since its global generator is saved anyway")
    raise TypeError(
        f"a value of type {cls.__name__}; track arrays, numbers, texts, pytrees of these, or "
        "objects with state_dict and load_state_dict"
    )


def describe(value: Any, name: str, keys: KeyPath = (), is_in_pytree: bool = False) -> StateNode:
    """Return the tree of a value. The tree refers to the value's arrays, and copies none.

    Raises: UsageError, which names the member that cannot be saved.
    """
    if len(keys) > MAX_DEPTH:
        raise UsageError(
            f"{name}: expected at most {MAX_DEPTH} levels of state, got more; does it contain "
            "itself?"
        )
    cls: type = type(value)
    try:
        kind = _kind_of(cls, is_in_pytree)
        # This depends on the value, so `_kind_of`, which is cached by class, cannot decide it.
        if kind == "namedtuple" and _holds_definitions(value):
            kind = "pytree"
        if kind == PLAIN:
            return StateNode(PLAIN, value)
        if kind == ARRAY:
            library = arrays.library_of(cls)
            assert library is not None
            traits = (library.module, *library.traits(value))
            return StateNode(ARRAY, content=value, source=value, traits=traits)
        content, members = KINDS[kind].split(value)
    # SystemRandom, for one, raises NotImplementedError when it is asked for its state.
    except (TypeError, NotImplementedError) as error:
        raise UsageError(
            f"{format_path(name, keys)}: expected state that can be saved, got {one_line(error)}"
        ) from None
    # Below a registered node of JAX or PyTorch, functions are allowed as leaves (see `_kind_of`).
    is_in_pytree |= kind.endswith("pytree")
    children = {
        key: describe(member, name, (*keys, key), is_in_pytree) for key, member in members.items()
    }
    return StateNode(kind, content, children, source=value)


def restore(current: StateNode | None, saved: StateNode, in_place: bool = True) -> Any:
    """Return the value of a saved tree, in the program's objects as far as they can be changed.

    Args:
        current: the program's tree at this path; None if it has nothing there.
        saved: the saved tree.
        in_place: False within what an object exports. That may share containers and arrays with the
            object, whose `load_state_dict` may clear them before it reads its argument.
    """
    if saved.kind == PLAIN:
        return saved.content
    if saved.kind == ARRAY:
        is_array = current is not None and current.kind == ARRAY
        return _restore_array(current if is_array else None, saved, in_place)
    kind = KINDS[saved.kind]
    current_members = NO_MEMBERS if current is None else current.members
    keys = list(saved.members)
    # The order of an OrderedDict is part of its state, so there the saved order wins.
    if saved.kind != "OrderedDict" and current_members.keys() == set(keys):
        keys = list(current_members)  # a program may pair two dicts by their order
    members = {
        key: restore(current_members.get(key), saved.members[key], in_place and not kind.exports)
        for key in keys
    }
    return kind.join(_source_for(current, saved, in_place), saved.content, members)


def takes_in_place(current: StateNode, saved: StateNode) -> bool:
    """Return whether the program's value is of a kind that can take the saved one."""
    return current.kind == saved.kind or {current.kind, saved.kind} <= DICTS


def _source_for(current: StateNode | None, saved: StateNode, in_place: bool) -> Any:
    """Return the object that takes the saved members; None if a new one must be made."""
    if current is None or not takes_in_place(current, saved):
        return None
    # An object that exports its state, such as a model, can only be loaded in place: a shallow copy
    # would share its tensors anyway.
    if in_place or KINDS[saved.kind].exports:
        return current.source
    # A copy keeps a defaultdict's factory, and the attributes of PyTorch's state dicts.
    return copy.copy(current.source)


def _restore_array(current: StateNode | None, saved: StateNode, in_place: bool) -> Any:
    """Return an array with the saved values: the program's own if it can be overwritten, else new.

    A new array is of the library of the program's array; without one, of the saved array's.
    """
    # dtensors.placed has distributed it already. `host` would give only this rank's shard.
    if arrays.is_dtensor(saved.content):
        if in_place and current is not None and current.source.shape == saved.content.shape:
            current.source.detach().copy_(saved.content)
            return current.source
        return saved.content
    values = arrays.host(saved.content)
    if current is None:
        return arrays.LIBRARIES[saved.library_name].make(values, saved.traits, None)
    library = arrays.LIBRARIES[current.library_name]
    if in_place and arrays.dtype_and_shape(current.source) == arrays.dtype_and_shape(values):
        was_written = library.write(current.source, values)
        if was_written:
            return current.source
    return library.make(values, saved.traits, current.source)
