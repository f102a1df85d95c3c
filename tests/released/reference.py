"""The signatures and tuples that a release's reference lists, as stored in
stored/COMMIT/reference.txt.

`python reference.py docs/reference` prints that file; its Python has hpcai as of that commit.
"""

import inspect
import re
import sys
import typing
from collections.abc import Collection, Iterator
from pathlib import Path
from pkgutil import resolve_name as resolve

DIRECTIVE = re.compile(
    r"^\.\. (currentmodule|autoclass|autofunction):: ([\w.]+).*(\n +:members:.*)?", re.MULTILINE
)


def listed(folder: Path) -> Iterator[str]:
    """Yield the full names of the functions, classes and members in the pages of a reference."""
    for page in sorted(folder.glob("*.md")):
        module = ""
        for kind, name, members in DIRECTIVE.findall(page.read_text()):
            if kind == "currentmodule":
                module = name
                continue
            path = name if name.startswith("hpcai.") else f"{module}.{name}"
            yield path
            if members:
                named = re.findall(r"\w+", members.replace(":members:", ""))
                public = [member for member in vars(resolve(path)) if not member.startswith("_")]
                yield from (f"{path}.{member}" for member in named or public)


def signature(function: object, used: Collection[str] = ()) -> inspect.Signature:
    """Return the signature as an old program sees it: with the old names of renamed arguments.

    used: the names in that program. A release after a renaming had the new name already.
    """
    methods = [getattr(function, name) for name in ("__init__", "__new__")]
    old_names = {
        new: old
        for candidate in (function, *methods)
        for old, new in getattr(candidate, "old_keywords", {}).items()
        if new not in used
    }
    present = inspect.signature(function)
    parameters = [
        parameter.replace(name=old_names.get(name, name))
        for name, parameter in present.parameters.items()
    ]
    return present.replace(parameters=parameters)


def arguments(function: object, used: Collection[str] = ()) -> list[str]:
    """Return the names of the arguments: first those by position, then "*" and the others.

    Optional ones end in "=".
    """
    try:
        parameters = signature(function, used).parameters.values()
    except (TypeError, ValueError):  # an attribute, or a class of an exception
        return []
    by_position = []
    by_name = []
    for parameter in parameters:
        word = parameter.name if parameter.default is parameter.empty else f"{parameter.name}="
        if parameter.kind == parameter.KEYWORD_ONLY:
            by_name.append(word)
        elif parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            by_position.append(word)
    return [*by_position, "*", *by_name] if by_name else by_position


def tuple_length(kind: object) -> int | None:
    """Return the number of values into which a named tuple, or a tuple of this annotation, unpacks."""
    if hasattr(kind, "_fields"):
        return len(kind._fields)
    parts = typing.get_args(kind)
    return len(parts) if typing.get_origin(kind) is tuple and Ellipsis not in parts else None


def describe(path: str, used: Collection[str] = ()) -> str:
    """Return a line with the name, the arguments, and after "->" the length of the tuple that a
    call returns.
    """
    member = resolve(path)
    words = [path, *arguments(member, used)]
    if length := tuple_length(result_type(member)):
        words += ["->", str(length)]
    return " ".join(words)


def result_type(member: object) -> object:
    """Return the type of a call's result; None if it is not known at run time."""
    if isinstance(member, type):
        return member
    try:
        return typing.get_type_hints(member).get("return")
    except (NameError, TypeError):
        return None


if __name__ == "__main__":
    print("\n".join(map(describe, dict.fromkeys(listed(Path(sys.argv[1]))))))
