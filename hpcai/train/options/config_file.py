"""Read a --config file: YAML with limits on its size, depth and number of values.

The limits also hold after aliases are expanded.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import yaml

from hpcai.common import log
from hpcai.errors import CheckpointError, UsageError

MAX_BYTES = 1 << 16
MAX_VALUES = 2000
MAX_DEPTH = 5

_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})", re.ASCII)

_NULL = "tag:yaml.org,2002:null"
_STANDARD = "tag:yaml.org,2002:"


def read(path: str) -> dict[str, Any]:
    """Return the file's options by name: strings, lists and mappings of strings, and None for null.

    YAML's own types are not used, since YAML would read `no` as false and 010 as 8. Each option's
    reader converts the string.

    Raises: UsageError, one line.
    """
    text = _read_text(path)
    try:
        _require_bounded(path, text)
        root = yaml.compose(text, Loader=yaml.SafeLoader)
    except yaml.YAMLError as error:
        where = getattr(error, "problem_mark", None)
        line = f" in line {where.line + 1}" if where else ""
        problem = getattr(error, "problem", None) or " ".join(str(error).split())[:80]
        raise UsageError(f"--config {path} is not YAML{line}: {problem}") from None
    except RecursionError:
        raise UsageError(f"--config {path} is nested too deep") from None
    if root is None:
        raise UsageError(f"--config {path} is empty; write one option per line, as in `lr: 0.1`")
    if not isinstance(root, yaml.MappingNode):
        raise UsageError(
            f"--config: expected a YAML file of options, got a file that starts with {text[:40]!r}"
        )
    return _plain_value(path, root)


def with_variables(path: str, where: str, is_in_use: Callable[[str], bool]) -> str:
    """Return a path with $NAME and ${NAME} replaced by their values, as a shell would.

    Version 0.6 took such a path literally. If only the literal one is in use, it stays as it is,
    since a stored run would otherwise start again from step 0 in another directory.

    Args:
        where: the option and its file, for messages.
        is_in_use: whether a path has what the option is for. It may raise OSError.
    Raises: UsageError if a variable is not set, or is empty, or it is unknown which path is in use.
    """
    if "$" not in path:
        return path
    names = [match[1] or match[2] for match in _VARIABLE.finditer(path)]
    problem = ""
    if "${" in _VARIABLE.sub("", path):
        problem = f"expected a variable as $NAME or ${{NAME}}, got {path}"
    elif name := next((name for name in names if not os.environ.get(name)), ""):
        state = "is empty" if name in os.environ else "is not set"
        problem = f"${name} {state}; export {name}, or write the path in full"
    try:
        if problem:
            is_name_with_dollar = not _place(path).startswith("$") and exists(path)
            if is_name_with_dollar or is_in_use(path):
                return path
            raise UsageError(f"{where}: {problem}")
        expanded = _VARIABLE.sub(lambda match: os.environ[match[1] or match[2]], path)
        if expanded == path:
            return path
        is_literal_in_use = is_in_use(path)
        if is_literal_in_use and not is_in_use(expanded):
            log.warn(
                f"{where} is taken literally, as in version 0.6, since the files are in {path}. "
                f"To use {expanded}, move them there while no job runs."
            )
            return path
    except (OSError, CheckpointError) as error:
        raise UsageError(
            f"{where}: cannot tell whether a run is stored in the literal {path}: {error}. Start "
            "again, or write the path in full"
        ) from None
    if is_literal_in_use or exists(path):
        log.warn(
            f"{where} now means {expanded}, but a path named {_place(path)} exists too, as version "
            "0.6 made it. If you need its files, give it by a flag, in single quotes."
        )
    return expanded


def usage_test(option: str, has_checkpoint_dir: bool) -> Callable[[str], bool]:
    """Return the `is_in_use` of `with_variables` for an option."""
    if option == "run_dir" and has_checkpoint_dir:
        return lambda path: exists(f"{path}/events.jsonl") or exists(f"{path}/metrics.jsonl")
    if option in ("run_dir", "checkpoint_dir"):
        return _has_checkpoints  # not `exists`: a failed start or `hpcai submit` makes the folder
    if option in ("resume", "weights", "teacher"):
        return lambda path: exists(path) or _has_checkpoints(path)
    return exists


def exists(path: str) -> bool:
    """Return whether the local file or directory that an option's value names exists."""
    return os.path.exists(_place(path))


def _place(value: str) -> str:
    """Return the path in KIND:PATH or file.py:function, with ~ expanded."""
    path = re.sub(r"^[a-z-]+:(?!//)|^file://|(?<=\.py):[\w.]+$", "", value)
    return os.path.expanduser(path)


def _has_checkpoints(path: str) -> bool:
    """Return whether a directory or URL has checkpoints, of a run or of the runs of a sweep.

    Raises: OSError, CheckpointError.
    """
    from hpcai.checkpoint import storage

    if re.match(r"\w+://[^/]*\$", path):  # no host or bucket has such a name
        return False
    folders = [path.rstrip("/")]
    try:
        if (local := storage.local(path)) is not None and local.is_dir():
            # This includes previous-N, so a run that starts afresh does not change its directory.
            folders += [entry.path for entry in os.scandir(local) if entry.is_dir()]
        places = (place for folder in folders for place in (f"{folder}/checkpoints", folder))
        return any(storage.open_store(place).names() for place in places)
    except PermissionError:  # sites let users write only below their own names
        return False


def _read_text(path: str) -> str:
    """Return the text of a regular file.

    Raises: UsageError for another kind of file, a long one, or one that is not UTF-8.
    """
    try:
        handle = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            if not stat.S_ISREG(os.fstat(handle).st_mode):
                raise UsageError(
                    f"--config {path} is not a regular file; write the options into a regular file"
                )
            with open(handle, "rb", closefd=False) as file:
                content = file.read(MAX_BYTES + 1)
        finally:
            os.close(handle)
    except OSError as error:
        raise UsageError(f"--config {path} cannot be read: {error.strerror or error}") from None
    if len(content) > MAX_BYTES:
        raise UsageError(
            f"--config {path} has more than {MAX_BYTES:,} bytes, the limit for a file of options"
        )
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise UsageError(f"--config {path} is not UTF-8 text") from None


@dataclass
class _OpenCollection:
    """A list or mapping that is being parsed, and the number of values in it so far."""

    anchor: str | None
    values: int


def _require_bounded(path: str, text: str) -> None:
    """Raise UsageError for too many values or too deep nesting, before any value is built.

    Aliases count as if written out.
    """
    anchor_sizes: dict[str, int] = {}
    open_collections = [_OpenCollection(anchor=None, values=0)]  # the document

    def add_value(anchor: str | None, size: int) -> None:
        open_collections[-1].values += size
        if anchor:
            anchor_sizes[anchor] = size

    for event in yaml.parse(text, Loader=yaml.SafeLoader):
        if isinstance(event, yaml.CollectionStartEvent):
            open_collections.append(_OpenCollection(event.anchor, values=1))
        elif isinstance(event, yaml.CollectionEndEvent):
            closed = open_collections.pop()
            add_value(closed.anchor, closed.values)
        elif isinstance(event, yaml.AliasEvent):
            if event.anchor not in anchor_sizes:
                raise UsageError(
                    f"--config {path}: the alias *{event.anchor} has no anchor, or its value "
                    "contains it"
                )
            add_value(None, anchor_sizes[event.anchor])
        elif isinstance(event, yaml.ScalarEvent):
            add_value(event.anchor, 1)
        if len(open_collections) > MAX_DEPTH + 1:
            raise UsageError(
                f"--config {path} is nested deeper than {MAX_DEPTH} levels, the limit for a file "
                "of options"
            )
        if sum(collection.values for collection in open_collections) > MAX_VALUES:
            raise UsageError(
                f"--config {path} has more than {MAX_VALUES:,} values, the limit for a file of "
                "options"
            )


def _plain_value(path: str, node: yaml.Node) -> Any:
    """Return a node as strings, lists and dicts, without YAML's types."""
    if not node.tag.startswith(_STANDARD) or ":python/" in node.tag:
        raise UsageError(f"--config {path} has the tag {node.tag!r}; options are plain values")
    if isinstance(node, yaml.ScalarNode):
        return None if node.tag == _NULL else node.value
    if isinstance(node, yaml.SequenceNode):
        return [_plain_value(path, child) for child in node.value]
    mapping: dict[str, Any] = {}
    for key, value in node.value:
        line = key.start_mark.line + 1
        if not isinstance(key, yaml.ScalarNode):
            raise UsageError(f"--config {path} has a name that is not text (line {line})")
        if key.value in mapping:
            raise UsageError(f"--config {path} has {key.value!r} twice (line {line})")
        mapping[key.value] = _plain_value(path, value)
    return mapping
