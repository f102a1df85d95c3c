"""The table of requirements, and the sentence that is generated from it."""

import dataclasses

import pytest

from hpcai.errors import UsageError
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.parallel.mesh import Sizes
from hpcai.reduce.reducers.codec_table import CODECS
from hpcai.strategies.named import STRATEGIES
from hpcai.train.options import compatibility, remarks
from hpcai.train.options.options import Options
from hpcai.train.planning.files import read_options

pytestmark = pytest.mark.usefixtures("clean_environment")

HOGWILD = "--strategy hogwild --data svmlight:a --optimizer sgd"


def test_every_requirement_names_an_option_or_a_mesh_axis():
    """A misspelt name would be skipped like the axis of a mesh that is not known yet, and would
    refuse nothing.
    """
    rows = [
        row.requires for table in (OPTIMIZERS, MODELS, CODECS, STRATEGIES) for row in table.values()
    ]
    rules = [part for rule in compatibility.RULES for part in rule]
    names = {
        name
        for requirements in (*rows, *rules, *remarks.EFFECTIVE_WITH.values())
        for name in requirements
    }
    assert names <= {*(field.name for field in dataclasses.fields(Options)), *Sizes._fields}


@pytest.mark.parametrize(
    "flags, message",
    [
        (
            f"{HOGWILD} --device cuda",
            "--model logistic needs --device cpu, got --device cuda; sparse layers have no GPU "
            "kernels",
        ),
        (f"{HOGWILD} --clip-norm 1", "--strategy hogwild does not work with --clip-norm 1"),
        (
            "--optimizer lamb --zero 1",
            "--optimizer lamb needs --zero 0, got --zero 1; it takes norms of whole arrays",
        ),
        (
            "--strategy local:4 --elastic grow --delay 1",
            "--strategy local:4 with --elastic grow needs --delay 0, got --delay 1",
        ),
        (
            "--model cnn --channels []",
            "--model cnn needs --channels with at least one number, got no --channels",
        ),
    ],
)
def test_a_refusal_names_the_options_and_the_allowed_values(flags, message):
    with pytest.raises(UsageError) as refusal:
        read_options(flags.split())
    assert str(refusal.value) == message


def test_requirements_of_the_mesh_wait_until_the_mesh_is_known():
    options = read_options(["--overlap", "always"])
    compatibility.check_mesh(options, 2, 1, 1)
    with pytest.raises(UsageError, match=r"^--overlap always needs --mesh pp=1, got --mesh pp=2$"):
        compatibility.check_mesh(options, 1, 1, 2)


def test_options_that_contradict_each_other_are_named():
    refusals = {
        "--compress-layers *=reproducible": "--compress reproducible applies to all arrays",
        "--auto-options nothing": "--auto-options: expected some of .*, got nothing",
        "--prune 0.5 --prune-begin 5 --prune-end 4": "--prune-end 4 is before --prune-begin 5",
        "--strategy diloco:2 --fragments 3": "--fragments 3 needs rounds of at least 3 steps",
        "--strategy diloco:2 --delay 2": "--delay 2 needs rounds of at least 3 steps",
    }
    for flags, words in refusals.items():
        with pytest.raises(UsageError, match=words):
            read_options(flags.split())
    for flags in (
        "--prune 0.5 --prune-begin 5 --prune-end 5",
        "--strategy diloco:2 --fragments 2",
        "--strategy diloco:2 --delay 1",
    ):
        read_options(flags.split())


def test_parameter_servers_need_a_worker():
    options = read_options(["--strategy", "ps:async", "--servers", "2"])
    compatibility.check_mesh(options, 3, 1, 1)
    with pytest.raises(
        UsageError, match="with 2 servers needs workers too: start 3 ranks at least, not 2"
    ):
        compatibility.check_mesh(options, 2, 1, 1)
