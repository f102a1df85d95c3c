"""Read a --config file: YAML with limits on its size, depth and number of values.

The limits also hold after aliases are expanded.
"""

from __future__ import annotations

import os
import re
import stat
from dataclasses import dataclass
from typing import Any

import yaml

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


def with_variables(path: str, where: str) -> str:
    """Return a path with $NAME and ${NAME} replaced by their values, as a shell would.

    where: the option and its file, for messages.

    Raises: UsageError if a variable is not set or is empty, or if the path exists as it is written.
    """
    if "$" not in path:
        return path
    names = [match[1] or match[2] for match in _VARIABLE.finditer(path)]
    if names and _exists(path, where):
        # A run that is stored there would start again from step 0, in another directory.
        raise UsageError(
            f"{where}: ${names[0]} stands for a variable, but {_place(path)} also exists with that "
            "very name. Move or rename it while no job runs, or give it by a flag, in single quotes"
        )
    if "${" in _VARIABLE.sub("", path):
        raise UsageError(f"{where}: expected a variable as $NAME or ${{NAME}}, got {path}")
    for name in names:
        if not os.environ.get(name):
            state = "is empty" if name in os.environ else "is not set"
            raise UsageError(f"{where}: ${name} {state}; export {name}, or write the path in full")
    return _VARIABLE.sub(lambda match: os.environ[match[1] or match[2]], path)


def _exists(path: str, where: str) -> bool:
    """Return whether a local file or directory exists, or a URL has checkpoints.

    Raises: UsageError if the URL cannot be listed.
    """
    is_url = re.match(r"(?!file:)\w+://[^/$]*/", path)  # no host or bucket has a $ in its name
    if not is_url:
        return os.path.exists(_place(path))
    from hpcai.checkpoint import storage

    try:
        return bool(storage.open_store(path).names())
    except PermissionError:  # sites let users write only below their own names
        return False
    except (OSError, CheckpointError) as error:
        raise UsageError(
            f"{where}: cannot tell whether a run is stored in the literal {path}: {error}. Start "
            "again, or write the path in full"
        ) from None


def _place(value: str) -> str:
    """Return the path in KIND:PATH or file.py:function, with ~ expanded."""
    path = re.sub(r"^[a-z-]+:(?!//)|^file://|(?<=\.py):[\w.]+$", "", value)
    return os.path.expanduser(path)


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
