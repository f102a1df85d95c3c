"""On each set-up of Lightning and Trainer, --check-resume tells what a real preemption does.

The check runs beside an undisturbed run, and one that is really preempted and restarted at the same
step. mpirun starts all of them, but their ranks are forks of a process that has imported the
framework. Only `make resume-checks` runs this.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import itertools
import json
import os
import re
from pathlib import Path

import pytest

from tests.support.pytorch import forked_ranks, lightning_table, trainer_table

pytestmark = pytest.mark.skipif("RESUME_CHECKS" not in os.environ, reason="run make resume-checks")

PROGRAM = Path(__file__).with_name("programs") / "one_set_up.py"
# Lightning makes fsspec import those that are installed, which takes as long as a training.
FILE_SYSTEMS = [name for name in ("s3fs", "gcsfs") if importlib.util.find_spec(name)]
IMPORTS = {
    "lightning": ["lightning", "torchdata.stateful_dataloader", "torch._dynamo", *FILE_SYSTEMS],
    "trainer": ["transformers.trainer", "peft"],
}

EXACT, DIFFERS, NOT_REQUEUED, REQUEUE = 0, 5, 6, 85

CHECKED_STEPS = 20
"""Twice the default of --check-steps. It reaches the last step of most set-ups."""

TRAINER_NOTES = ("samples", "rate", "weights")

OTHER_SIGNALS = {"lightning-requeue_signal": "USR2"}

DIFFER_LATER = ()
"""The check says "exact", but the weights differ after its last step."""

END_IN_THE_SAVE = ("trainer-crash", "trainer-leave")
"""These end the program while it saves, so the check must not call them exact."""

UNFIT_POSITIONS = ("other_batch_size", "other_seed", "other_ranks", "unsaved_position")


def cases():
    """Return each set-up on one rank. On two are those that the tables run so.

    An epoch has three steps. After step 4 a resume must restore both the epoch and the position.
    After step 2 it must begin the next epoch rightly.
    """
    distributed = {*lightning_table.PROMISED.split(), *lightning_table.TWO_RANKS.split()}
    on_one = {
        "lightning": {*distributed, *lightning_table.ONE_RANK.split(), *UNFIT_POSITIONS},
        "trainer": {*trainer_table.TABLE, "crash", "leave"},
    }
    on_two = {
        "lightning": distributed,
        "trainer": set(trainer_table.TABLE),
    }
    found = []
    for names, ranks, step in ((on_one, 1, 4), (on_two, 2, 2)):
        for framework in names:
            for name in sorted(names[framework]):
                if framework == "lightning" and name.startswith("crash"):
                    continue  # it gets no signal
                # With time it finishes each epoch, and the check needs one for each resume.
                ends_early = name in ("short_epoch", "new_seeds", "long_stream", "with_time")
                found.append((framework, name, ranks, 2 if ends_early else step))
    return found


@pytest.fixture(scope="module")
def socket_of():
    """Return a function that gives the socket of a framework's fork server."""

    @functools.cache
    def serve(framework):
        return servers.enter_context(forked_ranks.serving(*IMPORTS[framework]))

    with contextlib.ExitStack() as servers:
        yield serve


def weights_by_step(launch, folder, **variables):
    code, out, err = launch(folder, **variables)
    assert code == 0, err[-4000:]
    return re.findall(r"weights: (\w+)", out)


def traces(folder):
    """Return what each rank has noted: samples, rates, validations, and the final weights."""
    lines = []
    for path in sorted(folder.glob("*/*/*.trace")):
        lines += path.read_text().splitlines()
    for path in sorted(folder.glob("*/*.jsonl")):
        notes = map(json.loads, path.read_text().splitlines())
        lines += [f"{kind} {value}" for kind, value in notes if kind in TRAINER_NOTES]
    assert lines
    return lines


def check(launch, folder, *options):
    """Repeat the check while it asks for that. Return its last exit code and its verdict."""
    phase = "preempt"
    for _ in range(4):
        code, _, err = launch(folder, "--check-resume", *options, PHASE=phase)
        verdict = re.search(r"--check-resume: (.*)", err)
        assert verdict, err[-4000:]
        if code != REQUEUE:
            break
        if "to resume there" in verdict[1]:
            phase = "resume"
    assert not list(folder.iterdir()), "the check has left files"
    return code, verdict[1]


@pytest.mark.parametrize("framework, name, ranks, step", cases())
def test_the_verdict_agrees_with_a_real_restart(socket_of, tmp_path, framework, name, ranks, step):
    set_up = f"{framework}-{name}"
    program = [PROGRAM, framework, name, step]
    launch = functools.partial(forked_ranks.start, socket_of(framework), ranks, program)
    options = [f"--check-at={step}"]
    if set_up in OTHER_SIGNALS:
        options.append(f"--save-signal={OTHER_SIGNALS[set_up]}")
    code, verdict = check(launch, tmp_path / "check", *options)
    print(f"{set_up} on {ranks}: {verdict.partition('. ')[0]}")
    if set_up in END_IN_THE_SAVE:
        assert code != EXACT, verdict
        return
    if framework == "trainer":
        is_whole = trainer_table.TABLE[name] in (None, trainer_table.OTHER_DRAWS)
        assert (code != NOT_REQUEUED) == is_whole, verdict
    if code == NOT_REQUEUED:
        assert "does not resume by itself" in verdict
        return

    expected = weights_by_step(launch, tmp_path / "undisturbed", PHASE="preempt")
    found = weights_by_step(launch, tmp_path / "preempted", PHASE="preempt", SIGNAL="1")
    saved_step = len(found)  # with time to spare, Lightning finishes the epoch
    assert step <= saved_step < len(expected)
    found += weights_by_step(launch, tmp_path / "preempted", PHASE="resume", HPCAI_RESUME="auto")
    pairs = enumerate(itertools.zip_longest(found, expected), 1)
    differing = [number for number, (one, other) in pairs if one != other]

    assert re.search(rf"resumed after step {saved_step}\b", verdict), verdict
    if differing and differing[0] <= saved_step + CHECKED_STEPS:
        assert code == DIFFERS, verdict
        assert re.match(rf"differs from step {differing[0]}\b", verdict), verdict
    else:
        assert code == EXACT, verdict
        assert bool(differing) == (set_up in DIFFER_LATER)
        has_equal_traces = traces(tmp_path / "preempted") == traces(tmp_path / "undisturbed")
        assert has_equal_traces == (set_up not in DIFFER_LATER)
