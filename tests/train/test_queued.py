"""Queued steps on a GPU: who waits and what is allocated, errors that the host learns late, and the
CPU's results.
"""

import json
import threading
from pathlib import Path

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.watchdog import streams
from hpcai.errors import DataError, NonFiniteError, Preempted
from hpcai.nn.losses import Loss
from hpcai.run.queue import signals
from hpcai.strategies.wrappers import mixed
from hpcai.train import loop
from hpcai.train import step as steps
from hpcai.train.builders import device as placement
from hpcai.train.optional import prefetch, queued
from tests.support import command, device
from tests.support.train.loop import final, options, train
from tests.train.golden import TEXT

pytestmark = [pytest.mark.usefixtures("clean_environment"), pytest.mark.slow]

MLP = "--model mlp --hidden 8 --batch 16"
GPT = "--data text:t.txt --layers 1 --width 8 --heads 2 --context 4 --batch 4"
CUDA = "--device cuda"
ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def cupy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.txt").write_bytes(TEXT[:200])
    rows = [f"{i % 7},{i % 5},{1 + i % 3},{'ab'[i % 2]}" for i in range(60)]
    (tmp_path / "t.csv").write_text("\n".join(["u,v,w,label", *rows]))
    xp = device.library("cupy")
    if not device.REAL:
        # ranks on one GPU share a stream, which would hide missing waits
        monkeypatch.setattr(xp.cuda.machine, "devices", 2)
    return xp


def chosen(tmp_path, flags, name="run"):
    return options(tmp_path, *flags.split(), run=name)


def metrics(tmp_path, name="run"):
    return [
        json.loads(line) for line in (tmp_path / name / "metrics.jsonl").read_text().splitlines()
    ]


def column(tmp_path, key, name="run"):
    return [np.nan if line[key] is None else line[key] for line in metrics(tmp_path, name)]


# Waits and allocations.


def watch_steps(monkeypatch, ranks, first, last):
    """Return what the ranks do in the steps from `first` to `last`, filled in as they run: CUDA's
    calls, waits for events as (thread, activity), and the computing threads.
    """
    calls = []
    waits = []
    computing = set()
    barrier = threading.Barrier(ranks, timeout=60)
    watching = []
    step = loop._step
    synchronize = streams.synchronize

    def watched_step(run):
        number = run.progress.step + 1
        computing.add(threading.get_ident())
        if number == first:
            if barrier.wait() == 0:
                recording = device.calls()
                watching.append((recording, recording.__enter__()))
            barrier.wait()
        step(run)
        if number == last:
            if barrier.wait() == 0:
                recording, recorded = watching.pop()
                recording.__exit__(None, None, None)
                calls.extend(recorded)
            barrier.wait()

    def watched_synchronize(work, transport, activity, *more, **named):
        if watching:
            waits.append((threading.get_ident(), activity))
        synchronize(work, transport, activity, *more, **named)

    monkeypatch.setattr(loop, "_step", watched_step)
    monkeypatch.setattr(streams, "synchronize", watched_synchronize)
    return calls, waits, computing


BUSY = {
    "one rank": (1, 1, f"{MLP} --clip-norm 0.1 --class-weights balanced"),
    "one rank, f16 and pruning": (
        1,
        1,
        f"{MLP} --dtype f16 --prune 0.5 --prune-end 0 --prune-every 100",
    ),
    "one rank, augmented": (1, 1, f"{MLP} --augment flip"),
    "one node": (2, 2, f"{MLP} --bucket-bytes 300"),
    "one node, ZeRO-3": (2, 2, f"{MLP} --zero 3"),
    "one node, tensor parallelism": (2, 2, f"{GPT} --mesh tp=2"),
    "one node, a pipeline": (2, 2, f"{GPT} --mesh pp=2 --micro-batches 2"),
    "two nodes": (4, 2, f"{MLP} --bucket-bytes 300"),
    "two nodes, ZeRO-1 and int8": (4, 2, f"{MLP} --zero 1 --compress int8 --compress-smallest 1"),
}


@device.only_standin
@pytest.mark.parametrize("name", BUSY)
def test_the_computing_thread_waits_once_for_the_step_before_and_nothing_is_allocated(
    tmp_path, monkeypatch, name
):
    ranks, on_node, flags = BUSY[name]
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(on_node))
    calls, waits, computing = watch_steps(monkeypatch, ranks, first=4, last=5)
    train(ranks, chosen(tmp_path, f"{flags} {CUDA} --steps 6"))
    for thread in computing:
        assert [activity for waiter, activity in waits if waiter == thread] == ["step 3", "step 4"]
    if ranks == on_node:
        assert {waiter for waiter, _ in waits} == computing
    assert {call.name for call in calls if call.kind == "wait"} == {"polling"}
    assert {call.name for call in calls if call.kind == "poll"} == {"event"}
    allocations = [call for call in calls if call.kind == "allocation"]
    if ranks == on_node:  # else threads share a GPU's pool, in an order that varies
        assert not allocations
        assert [call.nbytes for call in calls if call.kind == "to host"] == [24] * 2 * ranks


@device.only_standin
@command.needs_mpirun
@pytest.mark.parametrize("aware", [pytest.param(True, marks=pytest.mark.promise), False])
def test_processes_on_two_nodes_wait_once_and_allocate_nothing(tmp_path, aware):
    flags = f"{MLP} --zero 1 --bucket-bytes 300 --clip-norm 0.1 --steps 6"
    mpi = {"HPCAI_GPU_MPI": "1", "STANDIN_FAULTS": "aware"} if aware else {"HPCAI_GPU_MPI": "0"}
    arguments = [*f"{flags} {CUDA}".split(), "--run-dir", tmp_path / "run"]
    program = ("-m", "tests.train.counted_steps")
    code, _, errors = command.run(
        4, *arguments, program=program, HPCAI_RANKS_PER_NODE="2", PYTHONPATH=str(ROOT), **mpi
    )
    assert code == 0, errors
    for rank in range(4):
        counts = json.loads((tmp_path / "run" / f"calls.{rank}.json").read_text())
        assert counts["own_waits"] == [["step 3"], ["step 4"]]
        assert not [
            (kind, name)
            for kind, name, _ in counts["calls"]
            if (kind in ("wait", "allocation") and name != "polling") or name == "stream"
        ]
        assert not aware or [
            nbytes for kind, _, nbytes in counts["calls"] if kind == "to host"
        ] == [24, 24]
    train(1, chosen(tmp_path, flags, "cpu"))
    np.testing.assert_allclose(column(tmp_path, "loss"), column(tmp_path, "loss", "cpu"), rtol=1e-5)


def test_full_buckets_are_reduced_on_another_stream_during_backward_on_one_node(
    tmp_path, monkeypatch, cupy
):
    reduce_bucket = steps.reduce_bucket
    compute = steps.forward_and_backward
    streams_of = {"backward": set(), "buckets": set()}
    left_for_later = []

    def reducing(replica, i):
        streams_of["buckets"].add(cupy.cuda.get_current_stream().ptr)
        reduce_bucket(replica, i)

    def computing(replica, batch, scale, waiting):
        streams_of["backward"].add(cupy.cuda.get_current_stream().ptr)
        loss = compute(replica, batch, scale, waiting)
        left_for_later.append((len(waiting), len(replica.buckets) > 1))
        return loss

    monkeypatch.setattr(steps, "reduce_bucket", reducing)
    monkeypatch.setattr(steps, "forward_and_backward", computing)
    train(2, chosen(tmp_path, f"{MLP} {CUDA} --bucket-bytes 300 --steps 2"))
    assert set(left_for_later) == {(1, True)}
    assert len(streams_of["buckets"] - streams_of["backward"]) == 2
    assert not streams_of["buckets"] & streams_of["backward"]


@device.only_standin
def test_batches_from_the_host_are_copied_a_step_early_and_give_the_same_losses(
    tmp_path, monkeypatch
):
    train(1, chosen(tmp_path, f"{MLP} {CUDA} --steps 6", "resident"))
    monkeypatch.setattr(placement, "FREE_TO_DATA_RATIO", 10**12)
    order = []
    for method in ("prefetch", "get"):

        def noted(self, step, method=method, inner=getattr(prefetch.DeviceBatches, method)):  # noqa: B008
            order.append((method, step))
            return inner(self, step)

        monkeypatch.setattr(prefetch.DeviceBatches, method, noted)
    calls, _, _ = watch_steps(monkeypatch, 1, first=4, last=4)
    train(1, chosen(tmp_path, f"{MLP} {CUDA} --steps 6"))
    assert order[2:] == [(method, step) for step in range(1, 6) for method in ("prefetch", "get")]
    assert [call.nbytes for call in calls if call.kind == "to device"] == [16 * 64 * 4, 16 * 8]
    assert [call.name for call in calls if call.kind in ("wait", "allocation")] == ["polling"]
    assert column(tmp_path, "loss") == column(tmp_path, "loss", "resident")


@device.only_standin
def test_16_bits_add_no_kernel_after_backward(tmp_path, monkeypatch):
    finish = queued.QueuedSteps._finish
    kernels = {}

    def counted(self, step, waiting):
        with device.calls() as calls:
            finish(self, step, waiting)
        kernels[dtype] = sum(call.kind == "kernel" for call in calls)

    monkeypatch.setattr(queued.QueuedSteps, "_finish", counted)
    for dtype in ("f32", "bf16"):
        train(1, chosen(tmp_path, f"{MLP} {CUDA} --dtype {dtype} --steps 2", dtype))
    assert kernels == {"f32": 4, "bf16": 4}


def test_the_times_of_a_step_are_those_between_its_events(tmp_path, monkeypatch, cupy):
    """With a clock on which each event of a step comes 1 ms after the one before."""
    read = queued.QueuedSteps._read
    moments = {}

    def reading(self, step):
        moments.update({id(event): float(i) for i, event in enumerate(step.events)})
        return read(self, step)

    monkeypatch.setattr(queued.QueuedSteps, "_read", reading)
    monkeypatch.setattr(
        cupy.cuda, "get_elapsed_time", lambda start, end: moments[id(end)] - moments[id(start)]
    )
    train(1, chosen(tmp_path, f"{MLP} {CUDA} --steps 2"))
    assert [(line["step_ms"], line["comm_ms"]) for line in metrics(tmp_path)] == [
        pytest.approx((6, 3))
    ] * 2


# Results.

SAME = {
    "sgd, clipped": (1, f"{MLP} --optimizer sgd --clip-norm 0.1"),
    "nesterov in f64, over two epochs": (1, f"{MLP} --optimizer nesterov --dtype f64 --batch 500"),
    "lamb, clipped": (1, f"{MLP} --optimizer lamb --clip-norm 0.1"),
    "muon, clipped": (2, "--hidden 8,8 --batch 16 --optimizer muon --clip-norm 0.1 --zero 1"),
    "class weights, clipped": (
        2,
        f"{MLP} --class-weights balanced --clip-norm 0.1 --optimizer sgd --micro-batches 2",
    ),
    "sample weights": (
        1,
        "--data csv:t.csv --label-column label --weight-column w --model mlp --hidden 8 --batch 8",
    ),
    "pruned by movement": (
        1,
        f"{MLP} --prune 0.5 --prune-importance movement --prune-begin 1 --prune-end 2",
    ),
    "ZeRO-2, clipped": (2, f"{MLP} --zero 2 --redundancy 1 --clip-norm 0.1 --optimizer momentum"),
    "tied stages, clipped": (2, f"{GPT} --mesh pp=2 --tied --clip-norm 0.1 --optimizer sgd"),
}


@pytest.mark.parametrize("name", SAME)
def test_steps_epochs_and_parameters_are_those_of_the_cpu(tmp_path, name):
    ranks, flags = SAME[name]
    here = train(ranks, chosen(tmp_path, f"{flags} --steps 5", "cpu"))
    on_gpu = train(ranks, chosen(tmp_path, f"{flags} --steps 5 {CUDA}"))
    for key in ("step", "epoch", "lr", "loss", "grad_norm"):
        np.testing.assert_allclose(column(tmp_path, key), column(tmp_path, key, "cpu"), rtol=1e-4)
    np.testing.assert_allclose(on_gpu["epoch_losses"], here["epoch_losses"], rtol=1e-5)
    for key, array in final(tmp_path, "cpu").items():
        np.testing.assert_allclose(
            final(tmp_path)[key], array, atol=1e-4 * max(1, np.abs(array).max())
        )


@pytest.mark.parametrize(
    "ranks, flags", [(1, "--optimizer adam"), (2, "--optimizer momentum --zero 1")]
)
def test_overflows_of_f16_are_skipped_as_on_the_cpu_also_across_a_resume(
    tmp_path, monkeypatch, ranks, flags
):
    monkeypatch.setattr(mixed, "FIRST_SCALE", 2.0**21)
    monkeypatch.setattr(mixed, "GROW_AFTER", 2)
    flags = f"{MLP} {flags} --dtype f16 --resume auto"
    train(ranks, chosen(tmp_path, f"{flags} --steps 12", "cpu"))
    train(ranks, chosen(tmp_path, f"{flags} --steps 9 {CUDA}"))
    train(ranks, chosen(tmp_path, f"{flags} --steps 12"))
    expected = column(tmp_path, "grad_norm", "cpu")
    skipped = np.isnan(expected)
    assert skipped[0]
    assert (skipped[1:9] & ~skipped[:8]).any(), "the scale grows, and overflows again"
    np.testing.assert_allclose(column(tmp_path, "grad_norm"), expected, rtol=5e-3)
    np.testing.assert_allclose(
        final(tmp_path)["params"], final(tmp_path, "cpu")["params"], atol=2e-3
    )


def test_a_signal_leaves_after_its_own_step_with_all_losses(tmp_path, monkeypatch):
    step = loop._step

    def signalled(run):
        if run.progress.step == 2 and run.comm.rank == 1:
            run.replica.votes[signals.LEAVE] = 1
        step(run)

    monkeypatch.setattr(loop, "_step", signalled)
    with pytest.raises(Preempted, match=r"a checkpoint at step 3\."):
        train(2, chosen(tmp_path, f"{MLP} {CUDA} --steps 5"))
    assert column(tmp_path, "step") == [1, 2, 3]
    monkeypatch.setattr(loop, "_step", step)
    resumed = train(2, chosen(tmp_path, f"{MLP} --steps 5 --resume auto"))
    np.testing.assert_allclose(resumed["epoch_losses"], np.mean(column(tmp_path, "loss")))


def test_the_step_before_a_broken_batch_is_reported(tmp_path, monkeypatch):
    get = prefetch.DeviceBatches.get

    def broken(self, step):
        if step == 2:
            raise DataError("broken")
        return get(self, step)

    monkeypatch.setattr(prefetch.DeviceBatches, "get", broken)
    with pytest.raises(DataError, match="broken"):
        train(1, chosen(tmp_path, f"{MLP} {CUDA} --steps 5"))
    assert column(tmp_path, "step") == [1, 2]


# Errors that the host learns late.


def fail_in_step_3(tmp_path, monkeypatch, ranks, flags, spoiled, name):
    """Spoil the last rank's loss or gradient in step 3.

    Return each rank's error, and its state before that step and in the end.
    """
    before = {}
    replicas = {}
    current = threading.local()

    def state(replica):
        buffers = replica.buffers
        return [
            device.off(array).tobytes()
            for array in (buffers.params, buffers.stored, *buffers.optimizer.values())
        ]

    def computing(replica, batch, scale, waiting):
        rank = replica.mesh.world.rank
        replicas[rank] = replica
        current.is_spoiled = batch.step == 2 and rank == ranks - 1
        if batch.step == 2:
            before.setdefault(rank, state(replica))
        return compute(replica, batch, scale, waiting)

    def in_training(self, dy, y, x, target, scale):
        loss, correct = self.evaluate(
            dy, y, target, np.nan if current.is_spoiled and spoiled == "gradient" else scale
        )
        return loss + (np.inf if current.is_spoiled and spoiled == "loss" else 0.0), correct

    def failing(comm):
        with pytest.raises(NonFiniteError) as caught:
            loop.fit(chosen(tmp_path, flags, name), comm)
        return str(caught.value).replace(str(tmp_path / name), "")

    compute = steps.forward_and_backward
    with monkeypatch.context() as patch:
        patch.setattr(steps, "forward_and_backward", computing)
        patch.setattr(Loss, "in_training", in_training)
        errors = threads.run(ranks, failing)
    return errors, before, {rank: state(replica) for rank, replica in replicas.items()}


FAILING = [
    (2, "loss", "--optimizer adam"),
    (2, "gradient", "--optimizer adam --checkpoint-steps 1"),
    (2, "gradient", "--optimizer momentum --zero 2"),
    (2, "gradient", "--optimizer sgd --compress int8 --compress-smallest 1 --bucket-bytes 300"),
    (1, "gradient", "--optimizer nesterov --dtype bf16"),
    (1, "loss", "--optimizer adamw --dtype f16"),
    (1, "gradient", "--optimizer lamb --steps 3"),
    (1, "gradient", "--optimizer muon --hidden 8,8"),
    (1, "gradient", "--prune 0.5 --prune-importance movement --prune-begin 3 --prune-end 4"),
]


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("ranks, spoiled, flags", FAILING)
def test_a_step_that_is_not_finite_changes_nothing_and_raises_the_error_of_the_cpu(
    tmp_path, monkeypatch, ranks, spoiled, flags
):
    flags = f"{MLP} --steps 6 {flags}"
    expected, _, _ = fail_in_step_3(tmp_path, monkeypatch, ranks, flags, spoiled, "cpu")
    errors, before, after = fail_in_step_3(
        tmp_path, monkeypatch, ranks, f"{flags} {CUDA}", spoiled, "run"
    )
    assert errors == expected
    assert f"the {spoiled}" in errors[0]
    assert "in step 3" in errors[0]
    assert after == before
    assert column(tmp_path, "step") == [1, 2]
    assert not list(tmp_path.glob("run/checkpoints/step-*[3-6]"))
