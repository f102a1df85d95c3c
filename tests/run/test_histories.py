"""Random histories of a program's own loop: no step is lost or repeated.

HPCAI_TORTURE sets their number.
"""

import contextlib
import json
import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.errors import CheckpointError, Preempted
from hpcai.run.queue import signals
from tests.run import ledger_program
from tests.run.ledger_program import ROWS, make_step, new_state, outcome, undisturbed
from tests.support import command
from tests.support.collectives import in_place
from tests.support.command import ulfm

PROGRAM = Path(ledger_program.__file__)
TOTAL = 24
ENDINGS = ("signal", "crash", "break", "stop", "failed commit", "damage")
HISTORIES = int(os.environ.get("HPCAI_TORTURE", 2))


class Crash(Exception):
    pass


def logged_steps(folder):
    return [
        json.loads(line)["step"] for line in (folder / "metrics.jsonl").read_text().splitlines()
    ]


def start_on_threads(folder, ranks, every, ending, at):
    """Run until the `ending` in step `at`. Return each rank's state if the steps are complete."""

    def program(comm):
        with (
            contextlib.suppress(Preempted, Crash),
            hpcai.Run(folder, comm, checkpoint_steps=every, quiet=True) as run,
        ):
            rows = np.arange(ROWS)[comm.chunk(ROWS)]
            state, by_row, samples = run.track(
                state=new_state(TOTAL),
                by_row=hpcai.sharded(np.zeros((len(rows), 2), np.int64)),
                samples=hpcai.per_rank(np.zeros(1), merge="sum"),
            )
            # A stopped loop continues only with another total.
            for step in run.steps(TOTAL + 1 + at if ending in ("stop", "break") else TOTAL):
                make_step(state, step, comm)
                by_row += rows[:, None]
                samples += len(rows)
                if step < at:
                    continue
                if ending == "break":
                    return None
                if ending == "crash":
                    raise Crash
                if comm.rank == at % ranks and ending == "stop":
                    run.request_stop()
                elif comm.rank == at % ranks:
                    run._job.votes[signals.LEAVE] = 1
            if run.step == TOTAL:
                assert by_row.tolist() == [[TOTAL * row] * 2 for row in rows]
                assert in_place(comm.allreduce, samples.copy())[0] == pytest.approx(TOTAL * ROWS)
                return outcome(state)
        return None

    return threads.run(ranks, program)


def damage_newest(folder, rng):
    store = LocalStore(folder / "checkpoints")
    if len(store.names()) > 1 and not (folder / "damaged").exists():
        (folder / "damaged").touch()
        file = rng.choice(sorted(Path(store.path(store.names()[-1])).iterdir()))
        os.truncate(file, file.stat().st_size // 2)


def refuse_commit(store, name, *more):
    raise OSError(28, "No space left on device")


@pytest.mark.slow
def test_histories_on_threads(tmp_path, monkeypatch):
    for seed in range(max(HISTORIES, 12)):
        rng = random.Random(seed)
        folder = tmp_path / str(seed)
        for at in [*sorted(rng.sample(range(TOTAL - 1), rng.randint(1, 3))), TOTAL]:
            ending = rng.choice(ENDINGS) if at < TOTAL else "none"
            with (
                monkeypatch.context() as patch,
                contextlib.suppress(*[CheckpointError] * (ending == "failed commit")),
            ):
                patch.setenv("HPCAI_RANKS_PER_NODE", str(rng.choice([1, 2, 3, 4])))
                if ending == "failed commit":
                    patch.setattr(LocalStore, "commit", refuse_commit)
                states = start_on_threads(
                    folder, rng.randint(1, 4), rng.choice([None, 1, 5]), ending, at
                )
            if ending == "damage":
                damage_newest(folder, rng)
        assert states == [undisturbed(TOTAL)] * len(states), seed
        assert logged_steps(folder) == [*range(1, TOTAL + 1)], seed


def last_saved(folder):
    """Return the step of the newest checkpoint, which tells how far a run is without waiting for
    its metrics.
    """
    names = LocalStore(folder / "checkpoints").names()
    return int(names[-1].removeprefix("step-")) if names else 0


@pytest.mark.slow
@command.needs_mpirun
@pytest.mark.parametrize("seed", range(HISTORIES))
def test_histories_of_signals_and_kills_at_any_instant(tmp_path, seed):
    rng = random.Random(seed)
    total = 120
    job = {"program": (PROGRAM,), "HPCAI_RANKS_PER_NODE": "2"}
    for _ in range(2):
        before = last_saved(tmp_path)
        process = command.start(rng.randint(1, 3), tmp_path, total, PAUSE_S="0.002", **job)
        try:
            command.wait_for(lambda: last_saved(tmp_path) > before or process.poll() is not None)  # noqa: B023
            time.sleep(rng.uniform(0, 0.03))
            number = rng.choice([signal.SIGKILL, signal.SIGUSR1, signal.SIGTERM])
            with contextlib.suppress(ProcessLookupError, IndexError):  # the run has ended
                os.kill(rng.choice(command.children(process, PROGRAM.name.encode())), number)
            _, err = process.communicate(timeout=100)
        finally:
            command.end(process)
        assert (
            number == signal.SIGKILL or process.returncode == 85 or last_saved(tmp_path) == total
        ), err
    code, out, err = command.run(3, tmp_path, total, **job)
    assert code == 0, err
    assert out.startswith("right")
    assert logged_steps(tmp_path) == [*range(1, total + 1)]


def survives(folder, ranks, strikes, **variables):
    code, out, err = command.run(
        ranks,
        folder,
        TOTAL,
        *strikes,
        program=(PROGRAM,),
        launcher=("--with-ft", "ulfm"),
        **variables,
    )
    made = (folder / "strikes").read_text().split()
    assert code == 0, err
    assert f"right on {ranks - len(made)}" in out, err
    assert logged_steps(folder) == [*range(1, TOTAL + 1)]
    assert last_saved(folder) == TOTAL
    summary = json.loads((folder / "summary.json").read_text())
    assert sum(len(recovery["lost"]) for recovery in summary["recoveries"]) == len(made)
    return made


@ulfm
@pytest.mark.parametrize("per_node", ["3", "4"])
@pytest.mark.parametrize(
    "strikes",
    [
        "1:before:0",
        "0:after:5",
        "2:after:23",
        "0:write:8",
        "0:commit:24",
        "0:end:0",
        "2:end:0",
        "1:before:9 2:before:9",
        "0:before:6 1:recovery:0",
        "0:after:3 1:after:7 2:before:12",
    ],
)
@pytest.mark.slow
def test_a_step_function_survives_failed_ranks(tmp_path, strikes, per_node):
    made = survives(tmp_path, 4, strikes.split(), HPCAI_RANKS_PER_NODE=per_node)
    assert sorted(made) == sorted(strikes.split())


@ulfm
@pytest.mark.parametrize("seed", range(HISTORIES))
@pytest.mark.slow
def test_histories_of_failed_ranks(tmp_path, seed):
    rng = random.Random(seed)
    first, second = rng.sample(range(4), 2)
    places = [f"{where}:{rng.randrange(TOTAL)}" for where in ("before", "after")]
    later = [f"{where}:{4 * rng.randint(1, TOTAL // 4)}" for where in ("write", "commit")]
    strikes = [
        f"{first}:{rng.choice(places)}",
        f"{second}:{rng.choice([*places, *later, 'recovery:0'])}",
    ]
    survives(tmp_path, 4, strikes, HPCAI_RANKS_PER_NODE=str(rng.choice([1, 2, 3, 4])))
