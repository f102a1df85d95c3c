"""The command: prints each member's runs and failures, and fails if there are any."""

import contextlib
import sys

from tests.support import family
from tests.support.family import verdicts
from tests.support.family.members import MEMBERS
from tests.support.family.versions import Version, parse_arguments, released_outcomes, stored_run


def show(version, outcome):
    warnings = (f"\n         warning: {warning}" for warning in outcome.warnings)
    print(f"  {version:<6} {outcome}", *warnings, sep="", flush=True)


def resume_failures(member, release, tree):
    """Yield a line if the release's stored run resumes otherwise on the tree."""
    _, expected = released_outcomes(release, member)
    if not expected.refusal:
        got = tree.resume(member, stored_run(release, member))
        if differences := [*verdicts.resume_differences(expected, got)]:
            yield f"resume of {release.number}: {'; '.join(differences)}"


def fresh_failures(member, best, tree):
    """Yield a line if the tree's fresh run is clearly worse than `best`."""
    outcome = tree.train(member)
    show("tree", outcome)
    if verdicts.is_clearly_worse(outcome, best):
        yield f"fresh run: {outcome}; a release had {best}"


def failures_of(member, releases, tree):
    fresh = [released_outcomes(release, member)[0] for release in releases]
    for release, outcome in zip(releases, fresh, strict=True):
        show(release.number, outcome)
    if tree:
        best = min(fresh, key=lambda outcome: (bool(outcome.refusal), outcome.error))
        yield from fresh_failures(member, best, tree)
        for release in releases:
            yield from resume_failures(member, release, tree)


def main():
    arguments = parse_arguments(family.__doc__, MEMBERS)
    failures = []
    with contextlib.ExitStack() as stack:
        releases = [stack.enter_context(Version(folder)) for folder in arguments.release]
        tree = stack.enter_context(Version(arguments.tree)) if arguments.tree else None
        for name in arguments.names:
            print(name, flush=True)
            for line in failures_of(MEMBERS[name], releases, tree):
                print(f"  FAILED {line}", flush=True)
                failures.append(f"{name}: {line}")
    print(f"\n{len(failures)} failures in {len(arguments.names)} members", *failures, sep="\n")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
