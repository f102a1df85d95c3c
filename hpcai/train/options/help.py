"""The flags of `hpcai train`, and their pages: --help for common options, --help-all for all."""

from __future__ import annotations

import argparse
import dataclasses
import textwrap
from collections.abc import Mapping
from typing import Any, NoReturn, TypeVar

from hpcai.common.arguments import Parser, Reader, usage_error
from hpcai.common.options import declaration_of, flag
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.train.options import readers
from hpcai.train.options.options import GROUPS, Options, hint_for

T = TypeVar("T")

DESCRIPTION = """\
Train a model on all ranks that the launcher started; by default synchronously and data-parallel:

  mpirun -n 4 hpcai train --data fashion-mnist --model cnn --epochs 5"""

SOURCES_OF_VALUES = """\
Every option can also be set in a YAML file (--config FILE) or in a variable HPCAI_OPTION
(HPCAI_LR=0.1, HPCAI_DATA_DIR). Flags win over variables, and variables over files. $HPCAI_DATA is a
data set, like --data, or a directory, like HPCAI_DATA_DIR."""

COMMON = {
    "what to train": {
        "data": "a data set's name, a file, or module:function",
        "label_column": "the column of a table to predict",
        "validation": "hold out this fraction of the samples for validation",
        "model": f"{', '.join(MODELS)}, or module:function (default: by the data)",
        "weights": "fine-tune this checkpoint, directory of transformers or model on the hub",
    },
    "how to train": {
        "epochs": "passes over the data (default: 20, unless --steps is given)",
        "steps": "stop after N steps",
        "batch": "samples per step, summed over all ranks",
        "optimizer": f"{', '.join(OPTIMIZERS)}, or module:function",
        "lr": "learning rate (default: by the optimizer)",
        "seed": "seed of the parameters and of the samples' order",
    },
    "on many ranks": {
        "device": "train on CPUs or on GPUs",
        "dtype": "floating-point type",
        "mesh": "data-, tensor- and pipeline-parallel ranks (default: all are dp)",
        "zero": "shard optimizer state (1), gradients (2), parameters (3)",
        "compress": "compress gradients: fp8, int8, auto and others",
    },
    "the run": {
        "run_dir": "directory for logs and checkpoints (default: runs/DATA-MODEL)",
        "resume": "auto, or a checkpoint: continue a run up to its --epochs or --steps",
        "dry_run": "print the model, its memory and the time of a step; write nothing",
        "config": "read options from a YAML file",
    },
}
"""The options of --help by heading, each with a summary."""

WIDTH = 100
"""The columns of --help."""

_SELF_EXPLANATORY = (
    readers.boolean,
    readers.text,
    readers.path,
    readers.optional_text,
    readers.resume_source,
    readers.names,
    readers.column_names,
    readers.cell_values,
    readers.patterns,
)


class _PrintAll(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *arguments: Any, **options: Any) -> None:
        """Print argparse's own page, which has all options, and exit."""
        print(argparse.ArgumentParser.format_help(parser), end="")
        parser.exit()


class ParserBeforeTraining(Parser[T]):
    """The parser of a command that takes the options of hpcai.train after a --."""

    def suggest_option(self, argument: str) -> str:
        """Return the end of an error message that says what an unknown option may mean."""
        name = argument.removeprefix("--").partition("=")[0].replace("-", "_")
        if name in Options.__dataclass_fields__:
            return " (options of hpcai.train go after --)"
        return super().suggest_option(argument)


class Flags(Parser[Options]):
    """The parser of all flags.

    It leaves values as text, so that readers read the values of every source in the same way.

    readers_by_name: each option's reader.
    with_help: whether --help-all may be asked for, whose texts import all codecs.
    """

    def __init__(self, readers_by_name: Mapping[str, Reader], with_help: bool = True):
        super().__init__("hpcai.train", f"{DESCRIPTION}\n\n{SOURCES_OF_VALUES}")
        self.usage = f"[mpirun -n RANKS] {self.prog} [--OPTION VALUE ...]"
        self._option_string_actions["--help"].help = "show the most common options and exit"
        self.add_argument(
            "--help-all",
            action=_PrintAll,
            nargs=0,
            default=argparse.SUPPRESS,
            help="show all options and exit",
        )
        self.add_argument(
            "--config",
            action="append",
            metavar="FILE",
            help="YAML file of options; if repeated, later files win",
        )
        self.add_argument(
            "--print_config",
            "--print-config",
            action="store_true",
            help="print all options as YAML and exit",
        )
        self.add_encrypt()
        groups = {name: self.add_argument_group(name, about) for name, about in GROUPS.items()}
        for field in dataclasses.fields(Options):
            group = groups[str(declaration_of(field).group)]
            _add_option(group, field, readers_by_name[field.name], with_help)

    def suggest_option(self, argument: str) -> str:
        """Return the end of an error message that says what an unknown option may mean."""
        name = argument.lstrip("-").partition("=")[0].replace("-", "_")
        return hint_for(name) or super().suggest_option(argument)

    def error(self, message: str) -> NoReturn:
        """Raise argparse's error message as a UsageError of one line."""
        raise usage_error(self.prog, message, "--help-all")

    def format_help(self) -> str:
        """Return the page of --help."""
        lines = [f"usage: {self.usage}", "", DESCRIPTION]
        for heading, summaries in COMMON.items():
            lines += ["", f"{heading}:"]
            lines += [self._describe(name, summary) for name, summary in summaries.items()]
        count = len(dataclasses.fields(Options))
        lines += ["", f"{self.prog} --help-all lists all {count} options, by group."]
        return "\n".join(lines) + "\n"

    def _describe(self, name: str, summary: str) -> str:
        """Return an option's entry in --help."""
        action = self._option_string_actions[flag(name)]
        is_switch = action.nargs == argparse.OPTIONAL
        written = flag(name) if is_switch else f"{flag(name)} {action.metavar}"
        if default := _default_text(getattr(Options, name, None)):
            summary += f" (default: {default})"
        left = f"  {written:<26}  "
        return textwrap.fill(summary, WIDTH, initial_indent=left, subsequent_indent=" " * len(left))


def _add_option(group: Any, field: dataclasses.Field[Any], reader: Reader, with_help: bool) -> None:
    """Add the flag of a field of Options to an argparse group, with its help text."""
    name = value_name(field, reader)
    text = (
        declaration_of(field).help + help_suffix(reader, field.default, name) if with_help else ""
    )
    # A boolean flag without a value means true.
    switch = {"nargs": argparse.OPTIONAL, "const": "true"} if reader is readers.boolean else {}
    group.add_argument(
        flag(field.name),
        dest=field.name,
        metavar=name,
        default=argparse.SUPPRESS,
        help=text.replace("%", "%%"),
        **switch,
    )


def value_name(field: dataclasses.Field[Any], reader: Reader) -> str:
    """Return the name of an option's value: the declared one, else the choices, else N."""
    if metavar := declaration_of(field).metavar:
        return metavar
    if reader is readers.boolean:
        return "true|false"
    return "|".join(_choices(reader)) or "N"


def _choices(reader: Reader) -> list[str]:
    """Return the words that a reader of choices accepts, from its description; else nothing."""
    accepted = reader.__doc__ or ""
    return accepted.removeprefix("one of ").split(", ") if accepted.startswith("one of ") else []


def help_suffix(reader: Reader, default: Any, name: str = "") -> str:
    """Return the accepted values and the default in brackets.

    name: the value's name, which may list the choices already.
    """
    notes = []
    if reader not in _SELF_EXPLANATORY and name.split("|") != _choices(reader):
        notes.append(reader.__doc__ or "")
    if text := _default_text(default):
        notes.append(f"default {text}")
    return f" [{'; '.join(notes)}]" if notes else ""


def _default_text(default: Any) -> str:
    if default is None or default is False:
        return ""
    return ",".join(map(str, default)) if isinstance(default, tuple) else str(default)
