"""All that a release's reference lists still takes its arguments, in their places, and gives tuples
of the same length.
"""

import pytest

from tests.released import reference, runs

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

COMMITS = ("5da87d0", "c37b5bfc")

RECORDS = {"Dataset", "Layer", "Loss", "Shape", "Sent", "GenerationRequest"}
"""Named tuples that may get further fields with defaults, at their end: programs build them and
read them by name.
"""


def parsed(line):
    """Return the name, the arguments by position, those by name alone, and the length of the
    result.
    """
    call, _, length = line.partition(" -> ")
    by_position, _, by_name = call.partition(" * ")
    path, *by_position = by_position.split()
    return path, by_position, by_name.split(), int(length or 0)


def breaks(released):
    """Yield what a program for this line of a release would stumble over today."""
    path, old_by_position, old_by_name, old_length = parsed(released)
    old = [*old_by_position, *old_by_name]
    used = [name.rstrip("=") for name in old]
    _, by_position, by_name, length = parsed(reference.describe(path, used))
    new = [*by_position, *by_name]
    places = [name.rstrip("=") for name in by_position[: len(old_by_position)]]
    if places != [name.rstrip("=") for name in old_by_position]:
        yield f"{path} takes {by_position} by position"
    yield from (f"{path} lacks {name}" for name in old if name not in new and f"{name}=" not in new)
    yield from (
        f"{path} needs {name}" for name in new if not name.endswith("=") and name not in old
    )
    result = reference.result_type(reference.resolve(path))
    if old_length not in (0, length) and not (
        getattr(result, "__name__", "") in RECORDS and length > old_length
    ):
        yield f"{path} gives {length} values, not {old_length}"


@pytest.mark.parametrize("commit", COMMITS)
def test_arguments_and_tuples_stay(commit):
    lines = (runs.HERE / commit / "reference.txt").read_text().splitlines()
    assert len(lines) > 200
    assert [text for line in lines for text in breaks(line)] == []


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("hpcai.load path -> 5", "gives 6 values, not 5"),
        ("hpcai.load path * mode=", "lacks mode="),
        ("hpcai.load path=", "lacks path="),
        ("hpcai.load", "needs path"),
        ("hpcai.fit data= model=", "by position"),
    ],
)
def test_a_break_is_seen(line, found):
    assert any(found in text for text in breaks(line))
