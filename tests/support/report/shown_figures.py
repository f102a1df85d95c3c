"""What tools/report/test_shown_figures.py shares with other tests."""

import json
import re

from hpcai.train.options.options import Options

TRAINING = {"mesh": Options.mesh, "zero": Options.zero}
"""Options that mark a run of hpcai.train."""


def record(folder, steps, events, summary=None):
    folder.mkdir(parents=True)
    for name, some in (("metrics.jsonl", steps), ("events.jsonl", events)):
        (folder / name).write_text("".join(json.dumps(entry) + "\n" for entry in some))
    if summary:
        (folder / "summary.json").write_text(json.dumps(summary))
    return str(folder)


def step(number, loss, seconds, communication=0.0, samples=100):
    times = {
        "samples_per_s": samples / seconds,
        "step_ms": 1e3 * seconds,
        "comm_ms": 1e3 * communication,
    }
    return {"step": number, "loss": loss} | times


def epoch(number, at, done, loss, accuracy):
    return {
        "kind": "epoch",
        "at": at,
        "step": done,
        "epoch": number,
        "test_loss": loss,
        "test_accuracy": accuracy,
    }


def of_text(out):
    """The rows of a report in a terminal by their names; there are two of the name `loss`, a figure
    and a curve.
    """
    return [tuple(re.split(r"\s{2,}", line.strip(), maxsplit=1)) for line in out.splitlines()[1:]]
