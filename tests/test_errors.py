import ast
import itertools
import re
from pathlib import Path

import pytest

from hpcai.common.text import MAX_LINE_LENGTH, one_line
from hpcai.errors import DataError


@pytest.mark.parametrize(
    "message, expected",
    [
        ("plain words", "plain words"),
        ("two\nlines\tand  \x1b[31mcolour\x00", "two lines and [31mcolour"),
        ("né \u2028 \ud800", "né"),
    ],
)
def test_an_error_is_one_line_that_can_be_printed(message, expected):
    assert one_line(DataError(message)) == expected


def test_memory_that_ran_out_is_told_with_what_helps():
    helps = "take less data or a smaller model, more ranks, or more memory"
    assert one_line(MemoryError()) == f"out of memory; {helps}"
    assert (
        one_line(MemoryError("Unable to allocate 1 GiB"))
        == f"out of memory (Unable to allocate 1 GiB); {helps}"
    )


def test_a_long_one_keeps_its_ends():
    line = one_line(DataError(f"begin {'x' * 10**6} end"))
    assert len(line) <= MAX_LINE_LENGTH
    assert line.startswith("begin")
    assert line.endswith("end")


NOUNS = (
    "ranks|rows|steps|samples|epochs|files|columns|checkpoints|processes|nodes|features|elements|cells|layers|stages|runs|tasks|"
    "shards|folders|groups|buckets|items"
)


@pytest.mark.slow
def test_a_count_that_may_be_one_is_written_by_the_function_that_knows_the_singular():
    """`{n} ranks` in a message is "1 ranks" some day.

    Names in capitals are constants, and what is known to be more is listed.
    """
    known = {
        "sweep.py: {count} runs",  # more than MAX_RUNS
        "stages.py: {count} pipeline stages",
        "compatibility.py: {workers} ranks",  # a key of --mesh
        "featurize.py: {count} rows",
        "formats.py: {row + 1} rows",  # enough to have too many keys
        "guess.py: {len(rows)} such cells",
        "labels.py: {present} rows",
        "splits.py: {len(present)} rows",
        "backends.py: {size} runs",  # a verb
        "backends.py: {name} and runs",
        "program.py: {world.size} ranks",
        "finding.py: {len(names)} checkpoints",
        "start.py: {launched.size} ranks",
        "finding.py: {len(failures)} checkpoints",
        "safe_files.py: {len(members)} files",
        "featurize.py: {width} features",
        "cost_model.py: {shape.ranks} ranks",  # a key of files
        "cost_model.py: {shape.nodes} nodes",
        "combine.py: {nodes} nodes",  # two at least
        "lengths.py: {longest} elements",  # the end of a range
        "cores.py: {sizes} ranks",  # a sum, such as 3 + 2
        "external_model.py: {functions.reduction} over samples",  # no count
        "page.py: {len(runs)} runs",  # two at least
        "timeline.py: {event.get('of')} ranks",  # one of them failed, and others went on
        "calls.py: {kind} joins rows",  # no count
        "work_group.py: {needed} of samples",
        "remarks.py: {options.zero} shards",  # a verb
        "memory_check.py: {nodes} such nodes",
        "links.py: {use.senders} ranks",
        "training.py: {split} samples",
        "training.py: {split} files",
        "records.py: {format_class.name} shards",  # no count
        "steps.py: {job.comm.size} ranks",  # two at least, since they differ
        "lightning_warnings.py: {type(callback).__name__} runs",  # a verb
    }
    occurrences = set()
    for path in sorted((Path(__file__).parent.parent / "hpcai").rglob("*.py")):
        for expression, following in fields_of_f_strings(path):
            match = re.match(rf" ([a-z]+[ -])?({NOUNS})\b", following)
            is_safe = expression.isupper() or expression.startswith("counted(")
            if match and not is_safe and match[1] not in ("has ", "counts "):
                occurrences.add(f"{path.name}: {{{expression}}}{match[0]}")
    assert occurrences == known


def fields_of_f_strings(path):
    """Yield each expression in the file's f-strings, with the text that follows it."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.JoinedStr):
            for field, following in itertools.pairwise(node.values):
                if isinstance(field, ast.FormattedValue) and isinstance(following, ast.Constant):
                    yield ast.unparse(field.value), following.value
