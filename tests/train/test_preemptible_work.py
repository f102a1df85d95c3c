"""A signal in any phase of a run loses no finished step, and waits for nothing long."""

import json
import shutil
import signal
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import format
from hpcai.comm import threads
from hpcai.comm.watchdog import heartbeat
from hpcai.comm.work_group import WorkGroup
from hpcai.common import progress
from hpcai.errors import Preempted
from hpcai.parallel.pipeline import Pipeline
from hpcai.run.queue import signals
from hpcai.run.saving import Saver
from hpcai.train import held_out, preemptible_work
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import needs_mpirun, run
from tests.support.train.loop import final, options, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

LLAMA = {"layers": 2, "width": 8, "heads": 2, "context": 8, "batch": 8}
JOBS = {
    "files": {"data": "token-files:tokens", "zero": 3, "steps": 3, "eval_steps": 2},
    "epochs": {"data": "text:text", "epochs": 2, "validation": 0.2, "keep_best": "validation_loss"},
    "pipeline": {"data": "text:text", "mesh": "pp=2", "steps": 2, "eval_steps": 1},
    "conversations": {"data": "chat:chat.jsonl", "steps": 2, "lora_rank": 2},
}


def write_inputs():
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer = Tokenizer(models.WordLevel({f"w{i}": i for i in range(32)}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save("tokenizer.json")
    tokens = np.random.default_rng(0).integers(0, 32, 640, np.uint16)
    Path("tokens").mkdir()
    np.save("tokens/corpus.npy", tokens)
    Path("text").write_text(" ".join(f"w{token}" for token in tokens))
    lines = [{"prompt": f"w{a}", "completion": f"w{b}"} for a, b in tokens[:80].reshape(-1, 2)]
    Path("chat.jsonl").write_text("\n".join(map(json.dumps, lines)))


class Phases:
    """Lists the pieces of work of a run, and sends the last rank a signal when one begins."""

    def __init__(self, comm):
        self.comm = comm
        self.seen = []
        self.signaled = None
        self._watch(WorkGroup, "on_all", lambda ranks, *_: ranks.size == comm.size and "loading")
        self._watch(Pipeline, "run", lambda *given: "evaluating" if given[4] is None else "step")
        self._watch(Saver, "save", lambda *_: "saving")

    def _watch(self, owner, name, phase_of):
        method = getattr(owner, name)

        def watched(*arguments, **named):
            if phase := phase_of(*arguments):
                if len(self.seen) == self.signaled and self.comm.rank == self.comm.size - 1:
                    signal.raise_signal(signal.SIGUSR1)
                self.seen.append(phase)
            return method(*arguments, **named)

        setattr(owner, name, watched)

    def run(self, job, signaled=None):
        """Return the run's results; None if it was preempted."""
        self.seen = []
        self.signaled = signaled
        try:
            trained = hpcai.fit("llama", weights="base", run_dir="run", resume="auto", **job)
        except Preempted as preempted:
            if preempted.exit_code != 85:
                raise
            return None
        stored = format.read(newest_checkpoint(Path("run")))[1]
        best = trained.best and Path(trained.best["checkpoint"]).exists() and trained.best["step"]
        return stored.arrays["params"].tobytes(), stored.meta["progress"], trained.history, best


def signal_each_phase():
    """Run on 2 ranks, in an empty folder."""
    comm = hpcai.init()
    comm.on_root(write_inputs)
    hpcai.fit("llama", "text:text", tokenizer="tokenizer.json", steps=1, run_dir="base", **LLAMA)
    signals.FINISH_WITHIN_S = 0
    held_out.evaluation_batch = lambda dataset: 1
    job = {"batch": 32, "eval_samples": 6, "micro_batches": 1} | JOBS[sys.argv[1]]
    phases = Phases(comm)
    expected = phases.run(job)
    undisturbed = phases.seen
    assert set(undisturbed) == {"loading", "evaluating", "step", "saving"}

    for number, phase in enumerate(undisturbed):
        comm.barrier()
        comm.on_root(lambda: shutil.rmtree("run"))
        result = phases.run(job, number)
        later = phases.seen[number + 1 :]
        assert later.count("evaluating") <= 1, (number, phase, later)
        assert later.count("step") <= (phase not in ("step", "loading")), (number, phase, later)
        newest = newest_checkpoint(Path("run"))
        assert (int(newest.name[5:]) if newest else 0) == phases.seen.count("step")
        if result is None and phase == "step":  # the resumed job gets a signal too
            phases.run(job, signaled=1)
        assert (result or phases.run(job)) == expected, (number, phase)


@needs_mpirun
@pytest.mark.parametrize("job", ["files", "epochs", "pipeline", "conversations"])
def test_a_signal_in_any_phase_loses_no_step(tmp_path, job):
    pytest.importorskip("tokenizers")
    code = f"import os, {__name__} as t; os.chdir({str(tmp_path)!r}); t.signal_each_phase()"
    status, _, errors = run(2, job, program=("-c", code), limit=280)
    assert status == 0, errors[-3000:]


def test_a_signal_on_one_rank_cancels_the_endless_work_of_another(monkeypatch):
    monkeypatch.setattr(signals, "FINISH_WITHIN_S", 0)
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.01)

    def endless():
        while not threading.Event().wait(0.001):
            progress.advance(1)

    def on_rank(comm):
        with pytest.raises(Preempted, match="No step was made") as caught:  # noqa: SIM117
            with signals.stopping_slow_work(comm, lambda: comm.rank == 2):
                assert WorkGroup().on_all(lambda: 1) == 1  # the others would not learn of its end
                WorkGroup(comm).on_root(endless)
        return caught.value.run_rank

    assert threads.run(3, on_rank) == [0, 1, 2]


def events(folder, kind):
    lines = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [line for line in lines if line["kind"] == kind]


@pytest.mark.parametrize("strategy", ["sync", "local:4", "diloco:4", "gossip:ring", "ps:sync"])
def test_eval_steps_report_the_model_of_that_step_and_change_nothing(tmp_path, strategy):
    flags = ("--hidden", "8", "--strategy", strategy)
    train(2, options(tmp_path, *flags, "--steps", "9", "--eval-steps", "3"))
    train(2, options(tmp_path, *flags, "--steps", "9", run="plain"))
    shorter = train(2, options(tmp_path, *flags, "--steps", "6", run="shorter"))
    first, second = events(tmp_path / "run", "evaluation")
    assert (first["step"], second["step"]) == (3, 6)
    assert second["test_loss"] == shorter["test_loss"]
    assert np.array_equal(final(tmp_path)["params"], final(tmp_path, "plain")["params"])


def test_the_best_evaluation_may_lie_within_an_epoch(tmp_path, monkeypatch):
    losses = iter([5, 4, 1, 3, 3, 3])  # after steps 1 to 6; an epoch has 2
    evaluate = held_out.evaluate
    monkeypatch.setattr(held_out, "evaluate", lambda *a: evaluate(*a)._replace(loss=next(losses)))
    flags = "--hidden 8 --batch 719 --eval-steps 1 --keep-best test_loss --patience 1"
    summary = train(1, options(tmp_path, *flags.split()))
    assert (summary["steps"], summary["best"]["step"]) == (6, 3)
    assert Path(summary["best"]["checkpoint"]).exists()


def test_values_of_other_samples_or_of_a_few_batches_do_not_compete(tmp_path):
    flags = "--hidden 8 --batch 500 --lr 0.03 --keep-best test_loss --patience 3 --resume auto"
    train(1, options(tmp_path, *flags.split(), "--epochs", "12"))
    for epochs in ("14", "16"):
        more = ("--epochs", epochs, "--eval-samples", "2")
        summary = train(1, options(tmp_path, *flags.split(), *more))
    assert summary["best"]["step"] == summary["steps"] == 48
    flags = "--hidden 8 --batch 4 --steps 6 --eval-steps 1 --keep-best loss"
    assert train(1, options(tmp_path, *flags.split()))["best"]["step"] == 6


@pytest.mark.parametrize("ranks, samples", [(1, 40), (3, 40), (3, 2), (2, 1000)])
def test_eval_samples_are_the_same_on_any_ranks(tmp_path, ranks, samples):
    x = np.random.default_rng(0).normal(size=(200, 3))
    y = np.arange(200) // 100

    def loss(ranks, rows, **bound):
        def fit(comm):
            chosen = {"steps": 2, "dtype": "f64", "run_dir": tmp_path, **bound}
            return hpcai.fit("softmax", (x, y, x[rows], y[rows]), comm, **chosen)

        return hpcai.run_threads(ranks, fit)[0].history[-1]["test_loss"]

    rows = held_out.spread_indices(min(samples, 200), 200)
    assert loss(ranks, slice(None), eval_samples=samples) == pytest.approx(loss(1, rows))


def test_eval_samples_cover_sorted_and_periodic_data():
    rows = held_out.spread_indices(100, 10**12)
    assert (rows // 10**10).tolist() == list(range(100))
    assert len(set(rows % 10)) == 10
    assert len(set(held_out.spread_indices(999_999, 10**6))) == 999_999


def test_a_long_evaluation_gets_one_warning_with_a_bound(tmp_path, monkeypatch, capsys):
    clock = iter(range(0, 10**6, 100))  # a batch takes 100 s
    monkeypatch.setattr(preemptible_work, "perf_counter", lambda: next(clock))
    monkeypatch.setattr(held_out, "evaluation_batch", lambda dataset: 21)
    flags = ("--hidden", "8", "--epochs", "2")
    train(1, options(tmp_path, *flags))
    assert capsys.readouterr().err.count("to evaluate fewer, add --eval-samples 12\n") == 1
    train(1, options(tmp_path, *flags, "--eval-samples", "300"))
    assert "to evaluate fewer" not in capsys.readouterr().err
