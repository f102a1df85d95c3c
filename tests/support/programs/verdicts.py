"""Decides whether the tree's runs of a program are those of a release."""

from collections.abc import Iterator
from typing import NamedTuple

from tests.support.programs.cell import Facts


class Fault(NamedTuple):
    """What a release itself did wrong in a program.

    After a resume, each fact may then be that of the release, or that of the tree's undisturbed
    run. So an epoch that begins by one rule and ends by the other still fails.

    Attributes:
        is_in_resume: whether its undisturbed run was right. If not, only the other releases judge
            the tree's undisturbed run.
    """

    what: str
    is_in_resume: bool = False


class Runs(NamedTuple):
    """The facts of a program's undisturbed run, and of its resumed ones by the step of the stop."""

    undisturbed: Facts
    resumed: dict[int, Facts]


def is_right_undisturbed(fault: Fault | None) -> bool:
    return not fault or fault.is_in_resume


def endings(facts: Facts) -> list[str]:
    return facts.get("endings on rank 0", [])


def in_any_order(facts: Facts) -> Facts:
    """Return the facts with each epoch's samples of all ranks together, and sorted."""
    merged: Facts = {}
    for name, values in facts.items():
        if name.startswith("epoch"):
            epoch = name.partition(" on rank")[0]
            merged[epoch] = sorted(merged.get(epoch, []) + values)
        else:
            merged[name] = values
    return merged


def differences(expected: Facts, got: Facts, corrected: Facts | None = None) -> list[str]:
    """Return a line for each fact that is neither as expected nor as corrected."""
    return [
        f"{name} is {got.get(name)}, not {expected.get(name)}"
        for name in expected | got
        if all(got.get(name) != right.get(name) for right in (expected, corrected or expected))
    ]


def corrected_facts(resumed: Facts, undisturbed: Facts) -> Facts:
    """Return the facts of a run that stops as `resumed` did, and then goes on as if it had not."""
    return {
        name: resumed.get(name, [])[:1] + values if name.startswith("endings") else values
        for name, values in undisturbed.items()
    }


def own_failures(release: Runs, fault: Fault | None) -> Iterator[str]:
    """Yield a line for each run of a release that would prove nothing."""
    if is_right_undisturbed(fault) and endings(release.undisturbed) != ["finished"]:
        yield "undisturbed: the release itself does not finish"
    for stop, facts in release.resumed.items():
        has_stopped = "finished" not in endings(facts)[:1]
        has_finished = endings(facts)[1:] == ["finished"]
        if not has_stopped or not (has_finished or fault):
            yield f"stopped at step {stop}: the release's own starts end so: {endings(facts)}"


def failures(
    release: Runs, tree: Runs, taken_over: dict[int, Facts], fault: Fault | None
) -> Iterator[str]:
    """Yield a line for each run that differs. `taken_over` has the tree's resumes of the release."""
    runs = {}
    if is_right_undisturbed(fault):
        runs["undisturbed"] = differences(release.undisturbed, tree.undisturbed)
    for stop, expected in release.resumed.items():
        corrected = corrected_facts(expected, tree.undisturbed) if fault else None
        for stopper, resumed in ("release", taken_over), ("tree", tree.resumed):
            title = f"stopped by the {stopper} at step {stop}"
            runs[title] = differences(expected, resumed[stop], corrected)
    for title, lines in runs.items():
        if lines:
            yield f"{title}: {lines[0]}" + f" (and {len(lines) - 1} more)" * (len(lines) > 1)
