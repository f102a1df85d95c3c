"""The process in which one version of hpcai trains members, so that it is imported only once.

It reads a request from each line of stdin, and answers on a line of stdout. Both are JSON.
"""

import contextlib
import io
import json
import os
import signal
import sys
import warnings
from pathlib import Path

import hpcai
from tests.support.family.members import MEMBERS

LIMIT_S = 300
"""A run that hangs ends the process after this time."""


def train(member, folder, run_dir, options):
    """Train on the files in `folder`, predict the probe, and return the fields of an Outcome."""
    data = member.given(folder / "data")
    trained = hpcai.fit(member.model, data, run_dir=run_dir, **member.options | options)
    own_model = member.model if callable(member.model) else None
    probe = member.given(folder / "probe")
    inputs = probe[0] if isinstance(probe, tuple) else probe
    predicted = hpcai.predictions(run_dir, inputs, labels=False, model=own_model)
    manifest = json.loads(Path(trained.checkpoint, "manifest.json").read_text())
    counts = manifest["meta"]["data"]
    return {
        "error": member.error(predicted.columns),
        "shape": trained.data.shape,
        "samples": [counts["training samples"], counts["test samples"]],
        "steps": trained.summary["steps"],
        "losses": [trained.summary["epoch_losses"][-1], trained.summary["test_loss"]],
    }


def answer(name, folder, run_dir, options):
    """As `train`, with the warnings, and with a refusal in place of an exception."""
    with (
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()) as stderr,
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always", UserWarning)
        try:
            fields = train(MEMBERS[name], Path(folder), run_dir, options)
        except Exception as error:
            fields = {"refusal": f"{type(error).__name__}: {error}"}
    logged = [line.partition(": warning: ")[2] for line in stderr.getvalue().splitlines()]
    lines = [*filter(None, logged), *(str(warning.message) for warning in caught)]
    return fields | {"warnings": [*dict.fromkeys(lines)]}


def main():
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what libraries print is no answer
    print(json.dumps(hpcai.__file__), file=answers, flush=True)
    for line in sys.stdin:
        signal.alarm(LIMIT_S)
        print(json.dumps(answer(**json.loads(line))), file=answers, flush=True)
        signal.alarm(0)


if __name__ == "__main__":
    main()
