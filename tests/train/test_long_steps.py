"""A signal in a long step is answered between its micro-batches, and a long stage is no stall."""

import itertools
import random
import shutil
import signal
import threading
import time
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import format, naming
from hpcai.comm import threads
from hpcai.common import progress
from hpcai.errors import Preempted, StallError
from hpcai.nn import models
from hpcai.parallel import pipeline, schedules
from hpcai.run.queue import signals
from hpcai.run.saving import Saver
from hpcai.tools import generate
from hpcai.tools.inference import decoder
from hpcai.train.loop import fit
from hpcai.train.optional import long_steps
from hpcai.train.optional.long_steps import LongSteps
from hpcai.train.options import parser
from tests.support import device
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import needs_mpirun, run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment", "text")]

SIGNALED = 3
"""The steps before the signal. After so many, only their times make ranks look for signals."""

STEPS = SIGNALED + 2
LLAMA = {
    "model": "llama",
    "data": "text:text",
    "layers": 4,
    "width": 8,
    "heads": 2,
    "context": 8,
    "batch": 16,
    "micro_batches": 4,
    "steps": STEPS,
    "eval_samples": 2,
}
CODEC = {"compress": "topk:0.25", "compress_smallest": 1}
WITH_REAL_SIGNALS = {"zero": {"zero": 3}, "pipeline": {"mesh": "pp=2"}, "codec": CODEC}
JOBS = WITH_REAL_SIGNALS | {
    "zero-overlapped": {"zero": 3, "overlap": "always", "dtype": "bf16", "recompute": True},
    "zero-codec": {"zero": 2, "compress": "int8", "compress_smallest": 1},
    "tensors": {"mesh": "tp=2,pp=2", "dropout": 0.25},
    "gpipe": {"mesh": "pp=4", "pipeline_schedule": "gpipe"},
    "1f1b": {"mesh": "pp=4", "batch": 18, "micro_batches": 9},
    "interleaved": {"mesh": "pp=2", "pipeline_schedule": "interleaved", "pipeline_chunks": 2},
    "zb-h1": {"mesh": "pp=4", "pipeline_schedule": "zb-h1"},
    "uneven": {"batch": 13},
    "guard": {"guard": True, "guard_every": 1},
}


@pytest.fixture
def text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text").write_bytes(bytes(np.random.default_rng(0).integers(97, 105, 900, np.uint8)))


class Rank(threading.local):
    """What a rank has done in a run. signal_at: the forward pass in which it gets a signal."""

    training = None
    signal_at = None
    passes = 0
    passes_at_save = None


this = Rank()


def watch(patch, send, forwarding=pipeline._Pass):
    """Count each rank's forward passes in one step, and call `send` in the chosen one."""
    make_step, forward, save = LongSteps.make_step, forwarding.forward, Saver.save

    def noting_make_step(callback):
        this.training = callback.training
        return make_step(callback)

    def counting_forward(*arguments, **named):
        if this.training and this.training.progress.step == SIGNALED:
            if this.passes == this.signal_at:
                send()
            this.passes += 1
        return forward(*arguments, **named)

    def noting_save(*arguments, **named):
        this.passes_at_save = this.passes_at_save or this.passes
        return save(*arguments, **named)

    patch(LongSteps, "make_step", noting_make_step)
    patch(forwarding, "forward", counting_forward)
    patch(Saver, "save", noting_save)
    patch(long_steps, "LONG_STEP_S", 0.0)


def vote():
    this.training.job.votes[signals.LEAVE] = 1


def stored():
    """Return all that the newest checkpoint says about the training."""
    checkpoint = format.read(newest_checkpoint(Path("run")))[1]
    arrays = {name: array.tobytes() for name, array in checkpoint.arrays.items()}
    return arrays, checkpoint.meta["progress"], checkpoint.meta["counters"]


def signal_each_micro_batch(comm, job, signaled_rank, seed=lambda: None):
    """Signal one rank in each of its forward passes of a step, resume, and compare all bits."""

    def train(signal_at=None):
        vars(this).clear()
        this.signal_at = signal_at if comm.rank == signaled_rank else None
        seed()
        return hpcai.fit(comm=comm, run_dir="run", resume="auto", **job).history

    expected = train(), comm.on_root(stored)
    passes = comm.allgather_object(this.passes)[signaled_rank]
    assert passes >= 3
    saved_steps = []
    for number in range(passes):
        comm.barrier()
        comm.on_root(lambda: shutil.rmtree("run"))
        with pytest.raises(Preempted, match="Saved a checkpoint"):
            train(number)
        later_passes = comm.allgather_object(this.passes_at_save)[signaled_rank] - number - 1
        saved_steps.append((int(newest_checkpoint(Path("run")).name[5:]), later_passes))
        assert (train(), comm.on_root(stored)) == expected, number
    return saved_steps


def assert_soon(saved_steps, job):
    """No further micro-batch is begun; in a pipeline only as many as are on their way.

    A micro-batch passes forward through each of a rank's chunks.
    """
    stages = int(job.get("mesh", "pp=1").partition("pp=")[2])
    allowed = (stages + 1) * job.get("pipeline_chunks", 1) if stages > 1 else "guard" in job
    assert max(later_passes for _, later_passes in saved_steps) <= allowed, saved_steps
    assert saved_steps[0][0] == SIGNALED, saved_steps
    assert stages > 1 or saved_steps[-1][0] == SIGNALED + 1, saved_steps


@pytest.mark.parametrize("signaled_rank", [0, 3])
@pytest.mark.parametrize("name", JOBS)
def test_a_signal_in_any_micro_batch_changes_no_bit(monkeypatch, name, signaled_rank):
    watch(monkeypatch.setattr, vote)
    job = LLAMA | JOBS[name]
    saved_steps = hpcai.run_threads(4, signal_each_micro_batch, job, signaled_rank)[0]
    assert_soon(saved_steps, job)


def test_a_reproducible_step_is_dropped_too(monkeypatch):
    watch(monkeypatch.setattr, vote, models)
    job = {"model": "mlp", "data": "digits", "hidden": (4,), "batch": 18, "steps": STEPS}
    job |= {"compress": "reproducible", "fixed_micro_batch": 1}
    assert_soon(hpcai.run_threads(4, signal_each_micro_batch, job, 0)[0], job)


def launch(ranks, call):
    root = str(Path(__file__).parents[2])
    code = f"import sys; sys.path.append({root!r}); import {__name__} as t; t.{call}"
    return run(ranks, program=("-c", code), limit=280)


def with_real_signals():
    comm = hpcai.init()
    watch(setattr, lambda: signal.raise_signal(signal.SIGUSR1))
    for options in WITH_REAL_SIGNALS.values():
        job = LLAMA | options | {"layers": 2}
        assert_soon(signal_each_micro_batch(comm, job, comm.size - 1), job)
        comm.barrier()
        comm.on_root(lambda: shutil.rmtree("run"))


@needs_mpirun
def test_a_real_signal_is_answered_within_a_micro_batch():
    status, _, errors = launch(2, "with_real_signals()")
    assert status == 0, errors[-3000:]


@pytest.mark.promise
@pytest.mark.parametrize("flags, saved", [([], SIGNALED), (["--complete-step"], SIGNALED + 1)])
def test_complete_step_saves_the_step_that_a_signal_would_drop(monkeypatch, flags, saved):
    forward = pipeline._Pass.forward
    passes = itertools.count()

    def signaling_forward(*arguments, **named):
        if next(passes) == 4 * SIGNALED:  # a step's first micro-batch
            signal.raise_signal(signal.SIGUSR1)
        return forward(*arguments, **named)

    monkeypatch.setattr(pipeline._Pass, "forward", signaling_forward)
    monkeypatch.setattr(long_steps, "LONG_STEP_S", 0.0)
    words = f"--hidden 4 --batch 16 --micro-batches 4 --steps {STEPS} --run-dir run".split()
    with pytest.raises(Preempted, match=f"Saved a checkpoint at step {saved}"):
        fit(parser.parse([*words, *flags]), threads.alone())
    assert newest_checkpoint(Path("run")).name == naming.name_of(saved)


def test_a_step_on_a_gpu_is_dropped_too(monkeypatch):
    device.library("cupy")
    watch(monkeypatch.setattr, vote)
    job = LLAMA | {"layers": 1, "batch": 6, "micro_batches": 3, "zero": 3, "device": "cuda"}
    assert_soon(hpcai.run_threads(2, signal_each_micro_batch, job, 1)[0], job)


def noisy_module(data):
    import torch

    import hpcai.torch

    class Jitter(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("drift", torch.zeros(()))

        def forward(self, x):
            if self.training:
                self.drift += random.gauss(0, 1) + np.random.normal()  # noqa: NPY002
            return x + self.drift.item()

    torch.manual_seed(0)
    parts = torch.nn.Linear(64, 8), torch.nn.Dropout(), Jitter()
    module = torch.nn.Sequential(torch.nn.Flatten(), *parts, torch.nn.Linear(8, 10))
    return hpcai.torch.model(module, torch.nn.functional.cross_entropy)(data)


def with_a_noisy_module():
    comm = hpcai.init()

    def seed():
        random.seed(comm.rank)
        np.random.seed(comm.rank)  # noqa: NPY002

    watch(setattr, vote)
    job = {"model": noisy_module, "data": "digits", "batch": 16, "micro_batches": 4}
    assert_soon(signal_each_micro_batch(comm, job | {"steps": STEPS}, 0, seed), job)


@needs_mpirun
def test_a_module_s_buffers_and_generators_are_those_of_the_saved_step():
    pytest.importorskip("torch")
    status, _, errors = launch(2, "with_a_noisy_module()")
    assert status == 0, errors[-3000:]


def test_a_private_step_is_dropped(monkeypatch):
    watch(monkeypatch.setattr, vote)
    options = {"hidden": (4,), "batch": 64, "micro_batches": 4, "steps": STEPS}
    options["private"] = "epsilon=8,delta=1e-5"

    def train(comm, signal_at):
        vars(this).clear()
        this.signal_at = signal_at
        return hpcai.fit("mlp", "digits", comm, run_dir="run", resume="auto", **options)

    with pytest.raises(Preempted, match=f"at step {SIGNALED}"):
        hpcai.run_threads(2, train, 0)
    assert hpcai.run_threads(2, train, None)[0].summary["steps"] == STEPS


def test_short_steps_do_not_look_for_signals(monkeypatch):
    steps = []
    look = LongSteps._vote

    def counting_look(callback, fraction_done):
        steps.append(callback.training.progress.step)
        return look(callback, fraction_done)

    monkeypatch.setattr(LongSteps, "_vote", counting_look)
    monkeypatch.setattr(long_steps, "LONG_STEP_S", 1e6)
    hpcai.run_threads(2, lambda comm: hpcai.fit(comm=comm, run_dir="run", **LLAMA | {"steps": 9}))
    assert set(steps) == {0, 1, 2}  # until the ranks know how long they take


def test_when_steps_grow_long_the_third_looks_for_signals(monkeypatch):
    steps = []
    look, make_step = LongSteps._vote, LongSteps.make_step
    clock = [0.0]

    def counting_look(callback, fraction_done):
        steps.append(callback.training.progress.step)
        return look(callback, fraction_done)

    def slow_from_step_5(callback):
        made = make_step(callback)
        clock[0] += 2 if callback.training.progress.step >= 5 else 0.01
        return made

    monkeypatch.setattr(LongSteps, "_vote", counting_look)
    monkeypatch.setattr(LongSteps, "make_step", slow_from_step_5)
    monkeypatch.setattr(long_steps, "perf_counter", lambda: clock[0])
    hpcai.run_threads(1, lambda comm: hpcai.fit(comm=comm, run_dir="run", **LLAMA | {"steps": 9}))
    assert set(steps) == {0, 1, 2, 7, 8}


@pytest.mark.parametrize("ranks, micros", [(1, 5), (2, 2), (4, 4), (4, 12), (8, 32)])
@pytest.mark.parametrize("name", schedules.NAMES)
def test_no_action_before_a_pause_needs_a_later_one(name, ranks, micros):
    plan = schedules.plan(name, ranks, micros, 2 if name == "interleaved" and ranks > 1 else 1)
    for cut in zip(*schedules.pauses(plan), strict=True):
        done = {
            (kind == "F", chunk * ranks + rank, micro)
            for rank, end in enumerate(cut)
            for kind, micro, chunk in plan[rank][:end]
            if kind != "W"
        }
        stages = ranks * (1 + max(action.chunk for action in plan[0]))
        for is_forward, stage, micro in done:
            source = stage - 1 if is_forward else stage + 1
            assert source in (-1, stages) or (is_forward, source, micro) in done


def stages_program(case):
    """Each layer of the last stage takes a tenth of the timeout, or one hangs."""
    comm = hpcai.init()
    note_layer = progress.note_layer
    pauses = [0.3] * 20 if case == "slow" else [60]

    def dawdle():
        if comm.rank == comm.size - 1 and pauses:
            time.sleep(pauses.pop())
        note_layer()

    progress.note_layer = dawdle
    job = LLAMA | {"layers": 12, "mesh": "pp=3", "micro_batches": 1, "steps": 1}
    hpcai.fit(comm=comm, run_dir="run", stall_timeout=3, **job)
    assert comm.rank < comm.size - 1 or not pauses


@needs_mpirun
@pytest.mark.parametrize("case", ["slow", "hung"])
def test_a_stage_that_computes_is_no_stall_but_a_hung_one_is(case):
    status, _, errors = launch(3, f"stages_program({case!r})")
    assert (bool(status), StallError.__name__ in errors) == (case == "hung",) * 2, errors[-3000:]


def slow_generation():
    bind = decoder.ModelRunner._bind
    decoder.ModelRunner._bind = lambda *given: [*bind(*given), lambda: time.sleep(0.5)]
    raise SystemExit(generate.main(["run", "--mesh", "pp=2", "--prompt", "a", "--max-tokens", "1"]))


@needs_mpirun
def test_a_slow_stage_of_generation_is_no_stall(monkeypatch):
    hpcai.fit(run_dir="run", **LLAMA | {"layers": 10, "steps": 1})
    monkeypatch.setenv("HPCAI_TIMEOUT_S", "3")
    status, _, errors = launch(2, "slow_generation()")
    assert status == 0, errors[-3000:]
