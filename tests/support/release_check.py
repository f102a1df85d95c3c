"""`make release-check`: lists the rows of the record that do not count for a release."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support import record, stale
from tests.support.record import ROOT, git


def check(root: Path = ROOT) -> int:
    """Print each row that has failed, never passed or is stale, and return the exit code."""
    history = git(root, "rev-list", "HEAD")
    rows = record.read(root)
    known = {
        commit
        for commit in {row.commit for row in rows if row.commit}
        if any(whole.startswith(commit) for whole in history)
    }
    changes = {commit: stale.changes_since(commit, root) for commit in known}
    counting = []
    for row in rows:
        if row.failed:
            print(f"{row.name}: failed on {row.failed}")
        elif not row.commit:
            print(f"{row.name}: has never passed")
        elif row.commit not in known:
            print(f"{row.name}: passed on {row.commit}, which this clone's history lacks")
        elif path := stale.first_change(row, changes[row.commit], root):
            print(f"{row.name}: stale, since {path} has changed after {row.commit}")
        else:
            counting.append(row)
            if row.was_skipped:
                print(f"{row.name}: all its tests were skipped; see that a part runs them")

    # A row that counts may have run before a change of another package, which it also calls.
    on_todays_source = sum(
        not any(path.startswith("hpcai/") for path in changes[row.commit]) for row in counting
    )
    advice = " Run `make rest`." if len(counting) < len(rows) else ""
    print(
        f"{len(counting)} of {len(rows)} rows count, and {on_todays_source} of these passed "
        f"after the last change of any package.{advice}"
    )
    return 1 if advice else 0


if __name__ == "__main__":
    sys.exit(check())
