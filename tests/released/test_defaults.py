"""A program that leaves an argument out gets what it got before."""

import ast
import importlib
from pathlib import Path

import pytest

from tests.released import reference

DEFAULTS = Path(__file__).with_name("defaults.txt")
"""Functions and types of the reference, each with the defaults on which programs rely."""


@pytest.mark.parametrize("line", DEFAULTS.read_text().splitlines())
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_defaults_of_released_functions_stay(line):
    name, *wanted = line.split()
    module, _, attribute = name.rpartition(".")
    try:
        one = getattr(importlib.import_module(module), attribute)
    except ModuleNotFoundError:  # a method
        module, _, owner = module.rpartition(".")
        one = getattr(getattr(importlib.import_module(module), owner), attribute)
    defaults = dict(each.split("=") for each in wanted)
    taken = reference.signature(one, defaults).parameters
    for argument, value in defaults.items():
        default = taken[argument].default
        assert (type(default), default) == (
            type(ast.literal_eval(value)),
            ast.literal_eval(value),
        ), argument
