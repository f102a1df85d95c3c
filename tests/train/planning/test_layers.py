"""Options end at the plan, and the plan ends at the functions that compose a run."""

import ast
import functools
from pathlib import Path

import pytest

import hpcai

pytestmark = pytest.mark.slow

PACKAGE = Path(hpcai.__file__).parent

FRONT = ("train/options/", "train/planning/", "submit/")
"""Folders that read, check or resolve options."""

TAKE_OPTIONS = {
    "train/loop.py": {"fit", "run_to_end", "_prepare_ranks"},
    "train/api.py": {"Trained", "_resolve_options", "_require_all_ranks"},
    "train/rehearsal/dry_run.py": {"run", "_rehearse"},
    "bench/forecast.py": {"ForecastRequest", "_training_options"},
    "bench/forecast_step.py": {"require_modeled"},
}
"""Elsewhere: the entries of commands, which hand their options to the planning."""

TAKE_THE_PLAN = {
    "train/plan.py",
    "train/loop.py",
    "train/replica.py",
    "train/training.py",
    "train/state/transfer.py",
    "train/elastic/join.py",
    "train/elastic/newcomers.py",
    "train/elastic/recover.py",
    "train/elastic/spares.py",
    "train/rehearsal/dry_run.py",
    "train/rehearsal/strategy_speed.py",
    "train/setup/auto_compress.py",
    "train/setup/memory_check.py",
    "bench/forecast.py",
    "bench/forecast_memory.py",
    "bench/forecast_step.py",
    "bench/step.py",
}
"""The files that build, rebuild, rehearse or predict a whole replica or run."""


@functools.cache
def trees():
    """Return the syntax trees of the files that can use the trainer."""
    sources = {
        path.relative_to(PACKAGE).as_posix(): path.read_text() for path in PACKAGE.rglob("*.py")
    }
    return {
        file: ast.parse(source) for file, source in sources.items() if "from hpcai.train" in source
    }


def definitions_that(match):
    """Return by file the names of the top-level definitions that have such a node."""
    found = {}
    for file, tree in trees().items():
        for definition in tree.body:
            if hasattr(definition, "name") and any(map(match, ast.walk(definition))):
                found.setdefault(file, set()).add(definition.name)
    return found


def is_name(node, *names):
    return isinstance(node, ast.Name) and node.id in names


def is_attribute(node, name, *owners):
    return (
        isinstance(node, ast.Attribute)
        and node.attr == name
        and ast.unparse(node.value).endswith(owners)
    )


def test_no_function_below_the_plan_takes_options():
    found = definitions_that(lambda node: is_name(node, "Options", "PendingOptions"))
    # reports show defaults
    below = {
        file: names for file, names in found.items() if not file.startswith((*FRONT, "report/"))
    }
    assert below == TAKE_OPTIONS


def test_only_the_planning_and_the_result_open_the_record():
    found = definitions_that(lambda node: is_attribute(node, "options", "record"))
    assert {file for file in found if file.startswith("train/")} == {
        "train/planning/resolve.py",
        "train/api.py",
    }


def test_only_functions_that_compose_a_run_take_the_plan():
    found = definitions_that(
        lambda node: (
            is_name(node, "TrainingPlan") or is_attribute(node, "plan", "training", "invitation")
        )
    )
    assert {file for file in found if not file.startswith("train/planning/")} == TAKE_THE_PLAN
