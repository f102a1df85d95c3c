"""Read options from flags, HPCAI_ variables and --config files, or from Python values.

Flags take precedence over variables, and variables over files.

The parser converts each value with its reader (readers.py), fills in defaults (defaults.py), and
checks the combination (compatibility.py). It opens no file except those of --config.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import typing
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal

import numpy as np

from hpcai.common import environment, urls
from hpcai.common.arguments import usage_error
from hpcai.common.files import require_distinct
from hpcai.common.option_migration import RENAMED
from hpcai.common.options import declaration_of, flag
from hpcai.common.text import did_you_mean, short_repr
from hpcai.data import sources
from hpcai.errors import UsageError
from hpcai.train.options import defaults, readers
from hpcai.train.options.options import Options, hint_for
from hpcai.train.options.readers import Reader

PATH_READERS = (readers.path, readers.textfile, readers.resume_source)

MAY_HOLD_PATHS = ("data", "model", "optimizer", "compress")
"""Options whose value may be KIND:PATH or file.py:function."""

OUTPUT_FILES = ("metrics_file", "metrics_textfile", "trace_file")
"""Options that name a file to write."""


def parse(arguments: Sequence[str]) -> Options:
    """Return the checked options from flags, variables and files, with their defaults filled in.

    Where defaults depend on files, the result is a `PendingOptions`, which the start of a run
    completes.

    Raises: UsageError, one line. `--help`, `--help-all` and `--print_config` print and raise
        SystemExit(0).
    """
    values, print_only = collect(Options, arguments, _variables())
    options = Options(**values)
    if print_only:
        for name, value in options.by_name().items():
            print(f"{name}: {json.dumps(value)}")
        raise SystemExit(0)
    return defaults.filled_or_pending(options, values)


def from_values(values: dict[str, Any]) -> Options:
    """Return options from Python values, checked and filled in as in `parse`. None means not given.

    Raises: UsageError.
    """
    given = from_python(Options, values)
    return defaults.filled_or_pending(Options(**given), given)


def only_prints(arguments: Sequence[str]) -> bool:
    """Return whether the arguments ask only for text: --help, --help-all or --print_config."""
    return any(
        argument in ("-h", "--help", "--help-all")
        or argument.startswith(("--print_config", "--print-config"))
        for argument in arguments
    )


def _variables() -> dict[str, str]:
    """Return the values of HPCAI_ variables by option name, and of HPCAI_CONFIG.

    HPCAI_DATA is left out if it is a folder.

    Raises: UsageError.
    """
    names = ["config", *(field.name for field in dataclasses.fields(Options))]
    names_data_set = sources.read_environment()[0]
    if not names_data_set:
        names.remove("data")
    for name, option in RENAMED.items():
        # A mere notice of an unknown variable would let the run train without the option.
        if variable(name) in os.environ and name.upper() not in environment.VARIABLES:
            raise _refusal(f"${variable(name)} is not an option (is ${variable(option)} meant?)")
    return {name: os.environ[variable(name)] for name in names if variable(name) in os.environ}


def collect(
    kind: type, arguments: Sequence[str], variables: Mapping[str, str]
) -> tuple[dict[str, Any], bool]:
    """Return the values of the given options by name, and whether --print_config is given.

    Args:
        kind: the dataclass whose fields are the options.
        arguments: the command line.
        variables: the values of environment variables, by option name.
    Raises: UsageError, one line; SystemExit for --help.
    """
    from hpcai.train.options.help import Flags  # here, since only rank 0 parses

    flags = vars(Flags(readers_of(kind), only_prints(arguments)).parse_args(list(arguments)))
    print_only = flags.pop("print_config")
    files = flags.pop("config")
    if empty := [name for name, value in variables.items() if not value]:
        raise UsageError(f"${variable(empty[0])} is empty; give it a value or unset it")
    paths = [_path(flag("config"), path) for path in files or []]
    if not paths and "config" in variables:
        paths = [_path(f"${variable('config')}", variables["config"])]
    values: dict[str, Any] = {}
    for path in paths:
        values |= _from_file(kind, path, overridden={*flags, *variables})
    variables = {name: value for name, value in variables.items() if name != "config"}
    for name, value in variables.items():
        values[name] = _read(kind, name, value, f"${variable(name)}")
    for name, value in flags.items():
        values[name] = _read(kind, name, value, flag(name))
    outputs = [(flag(name), values.get(name)) for name in OUTPUT_FILES]
    if paths:  # checked here, since the options do not record these files
        require_distinct(outputs, [("--config", path) for path in paths])
    return values, print_only


@functools.cache
def readers_of(kind: type) -> dict[str, Reader]:
    """Return each option's reader: the declared reader, else one for the option's type."""
    hints = typing.get_type_hints(kind)
    return {
        field.name: declaration_of(field).reader or _reader_by_type(hints[field.name])
        for field in dataclasses.fields(kind)
    }


def _reader_by_type(hint: Any) -> Reader:
    """Return the reader for a type such as `int | None` or `Literal["a", "b"]`."""
    kinds = [member for member in (hint, *typing.get_args(hint)) if member is not type(None)]
    words: list[str] = []
    for member in kinds:
        if typing.get_origin(member) is Literal:
            words += typing.get_args(member)
    if words:
        return readers.choice(*words)
    by_type = {
        bool: readers.boolean,
        int: readers.integer(),
        float: readers.number(),
        str: readers.text,
    }
    return next(reader for python_type, reader in by_type.items() if python_type in kinds)


def variable(name: str) -> str:
    """Return the name of an option's environment variable.

    >>> variable("data_dir")
    'HPCAI_DATA_DIR'
    """
    return f"HPCAI_{name.upper()}"


def _from_file(kind: type, path: str, overridden: Collection[str]) -> dict[str, Any]:
    """Return the options that a file gives. A null means that the option is not given.

    overridden: options whose paths are not used, so their variables need not be set.
    """
    options = {}
    # here, since importing yaml costs each rank 80 file calls
    from hpcai.train.options import config_file

    values = {key.replace("-", "_"): value for key, value in config_file.read(path).items()}
    for name, value in values.items():
        if name == "config":
            raise UsageError(
                f"--config {path} names another file of options; give each file with its own "
                "--config"
            )
        if name not in readers_of(kind):
            hint = hint_for(name) or did_you_mean(name, readers_of(kind))
            raise _refusal(f"--config {path} has {short_repr(name)}, which is not an option{hint}")
        is_path = readers_of(kind)[name] in PATH_READERS or name in MAY_HOLD_PATHS
        if is_path and isinstance(value, str) and name not in overridden:
            value = config_file.with_variables(value, f"{name} in {path}")
        if value is not None:
            options[name] = _read(kind, name, value, f"{name} in {path}")
    return options


def from_python(kind: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a program gives as Python values. None means not given.

    Path objects and numpy numbers are accepted too.

    Raises: UsageError, one line.
    """
    options = {}
    for name, value in values.items():
        if name not in readers_of(kind):
            hint = hint_for(name) or did_you_mean(name, readers_of(kind))
            raise _refusal(f"there is no option {short_repr(name)}{hint}")
        if value is None:
            continue
        if isinstance(value, np.generic):
            value = value.item()
        elif isinstance(value, os.PathLike):
            value = str(value)
        options[name] = _read(kind, name, value, name)
    return options


def _read(kind: type, name: str, value: Any, where: str) -> Any:
    """Return the value of an option, converted by its reader.

    where: the source of the value, for error messages.
    """
    if isinstance(value, str):
        urls.require_no_secret(where, value)
    reader = readers_of(kind)[name]
    try:
        return reader(value)
    except (ValueError, TypeError) as error:
        hint = error if isinstance(error, readers.UnknownChoice) else ""
        raise _refusal(
            f"{where}: expected {reader.__doc__}, got {short_repr(value)}{hint}"
        ) from None


def _path(where: str, value: str) -> str:
    try:
        return readers.path(value)
    except ValueError:
        raise _refusal(f"{where}: expected a file of options, got {short_repr(value)}") from None


def _refusal(message: str) -> UsageError:
    return usage_error("hpcai.train", message, "--help-all")
