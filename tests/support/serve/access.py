"""What tools/serve/test_access.py shares with other tests."""

from collections import Counter

from tests.support.registry.policy import entries


def token(site, user):
    return (site / f"{user}.token").read_text().strip()


def decisions(folder):
    counts = Counter()
    for decision in (
        decision for entry in entries(folder) for decision in entry.get("decisions", ())
    ):
        counts[decision["user"], decision["asked"], decision["allowed"]] += decision["count"]
    return counts
