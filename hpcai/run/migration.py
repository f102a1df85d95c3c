"""Brings what a checkpoint says about a `Run` into today's form. No other module knows a release.

    written by   differs in this
    0.2          It has no records of loops.
    0.3          A record has `code` and `lines` in place of `place`. A stopped loop of `steps`
                 stays stopped in the manifest, also after an orderly end.
    up to 0.5    It has no digests of files, and a pass over a wrapper has the rule OUTER_EPOCH.
    0.6          A pass over a wrapper has the rule SEEDED.
    up to 0.7    A record holds long labels whole.
    up to 0.8    No checkpoint stays for the code between loops, which sees the resumed state.
    0.7 and 0.8  The rule of a pass is named after a release.

Some entries cannot be made up, so their readers take them as optional: a name's `settings` and
`objects`, a feed's `setup`, a loop's `batch_index` and `marks`, a wrapper's counters, and the
offsets of GPUs. The rule for missing values, `fills`, comes from the migration of the manifest.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hpcai.comm import Communicator
from hpcai.run import step_log
from hpcai.run.loaders.pass_rules import OUTER_EPOCH, PLAIN, SEEDED
from hpcai.run.loops.loops import contents_of, shortened
from hpcai.run.tracked.reading import SavedState

_PASS_RULES = {"0.5": OUTER_EPOCH, "0.6": SEEDED, "0.7": PLAIN}


def migrate(saved: SavedState, comm: Communicator) -> None:
    """Give `saved.about` the entries that `LoopProgram` writes. Collective."""
    of_gaps = {"has_overflowed": False, "rebound": []}
    saved.about = {"loops": [], "merged_loops": [], "plans": {}, **of_gaps, **saved.about}
    about = saved.about
    rule = about.get("wrapper_rule", SEEDED if "contents" in about else OUTER_EPOCH)
    about["wrapper_rule"] = _PASS_RULES.get(rule, rule)

    records: list[dict[str, Any]] = about["loops"]
    if records and "lines" in records[-1] and not records[-1]["has_batches"]:
        # An orderly end lets a stopped loop of `steps` go on. Only the summary tells of that end.
        summary = Path(saved.path).parent.parent / "summary.json"
        if comm.on_root(lambda: step_log.read_summary(summary)).get("steps") == saved.step:
            records[-1]["end"] = None
    for record in records:
        # No loop has such a place, so the resume matches these records by their order.
        if "lines" in record:
            record["place"] = f"{record.pop('code')}@{record.pop('lines')}/"
        record["labels"] = [shortened(label) for label in record.get("labels", [])]

    if "contents" not in about:  # the files may still exist
        paths = {label for record in records for label in record["labels"] if "/" in label}
        about["contents"] = contents_of(paths, comm)
