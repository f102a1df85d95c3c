"""ZeRO's transfers beside the computation change no bit, send no more, and miss no wait."""

import contextlib
import threading

import numpy as np
import pytest

from hpcai.comm import Deferred, threads
from hpcai.comm.watchdog import streams
from hpcai.common.xp import namespace, to_host
from hpcai.errors import NonFiniteError
from hpcai.parallel import zero
from hpcai.parallel.transfers import UnitTransfers
from hpcai.strategies.sharded import memory_bytes
from hpcai.train import held_out
from hpcai.train.step import train_step
from hpcai.train.training import load_batch, sample_buffer
from tests.support import device
from tests.support.train.loop import after_gradients, options
from tests.support.train.planned import load, new_replica
from tests.train.golden import TEXT

pytestmark = pytest.mark.slow

TRANSFORMER = "--data text:TEXT --layers 3 --width 16 --heads 2 --context 4"
LLAMA = f"{TRANSFORMER} --model llama"
RUNS = {
    "llama": LLAMA,
    "recomputed": f"{LLAMA} --recompute --micro-batches 2",
    "tied": f"{LLAMA} --tied --recompute --dtype bf16",
    "tied in large units": f"{LLAMA} --tied --recompute --bucket-bytes 30000",
    "gpt": f"{TRANSFORMER} --tied --dropout 0.1 --recompute --micro-batches 2 --dtype f16",
    "compressed": f"{LLAMA} --compress int8 --compress-smallest 1 --dtype bf16",
    "stage 2": f"{LLAMA} --zero 2 --micro-batches 2",
    "mlp": "--hidden 8,8,8 --recompute",
    "resnet": "--model resnet --channels 4,8 --recompute",
}
STEPS = 2


def trained(folder, flags, ranks=3, executor=None):
    """Return rank 0's results, the models that it gathers for a micro-batch, and its replica."""
    (folder / "text").write_bytes(TEXT[:300])
    flags = f"--zero 3 --batch 12 --bucket-bytes 1 --eval-samples 4 {flags}"
    chosen = options(folder, *flags.replace("TEXT", str(folder / "text")).split())

    def on_rank(comm):
        dataset = load(chosen, comm)
        replica = new_replica(chosen, dataset, comm)
        if executor is not None:
            replica.gradients.transfers.executor = executor()
        rows = sample_buffer(dataset, 12, replica)
        losses = []
        for step in range(STEPS):
            losses.append(held_out.evaluate(replica, dataset).loss)
            if chosen.zero == 3:
                replica.weights.forget()
                replica.weights.gathered_bytes = 0
            train_step(replica, *load_batch(dataset, replica, step, rows), step, 0.01)
        model_bytes = replica.model.layout.size * replica.buffers.stored.itemsize
        models = getattr(replica.weights, "gathered_bytes", 0) / model_bytes / chosen.micro_batches
        return np.append(to_host(replica.params), losses), models, replica

    return threads.run(ranks, on_rank)[0]


class AtOnce(Deferred):
    """Ends each transfer as early as it could end; `Deferred` ends it as late."""

    def start(self, call, *arguments):
        call(*arguments)


@pytest.mark.parametrize("name", RUNS)
def test_overlap_changes_no_bit_and_gathers_two_models(tmp_path, name):
    expected, needed, _ = trained(tmp_path, f"{RUNS[name]} --overlap never")
    assert needed <= 2
    for executor in (None, AtOnce, Deferred):
        actual, gathered, _ = trained(tmp_path, f"{RUNS[name]} --overlap always", 3, executor)
        assert np.array_equal(actual, expected)
        assert gathered == needed  # so each prefetched unit was the next one


@pytest.mark.parametrize("overlap", ["always", "never"])
@pytest.mark.parametrize("name", ["llama", "tied", "compressed", "stage 2"])
def test_the_account_has_the_buffers(tmp_path, name, overlap):
    *_, replica = trained(tmp_path, f"{RUNS[name]} --overlap {overlap}", 2)
    settings = replica.settings
    assert memory_bytes(replica.buffers)["buffers"] == zero.buffer_bytes(
        zero.longest(replica.gradients.units),
        settings.zero,
        settings.compute_dtype,
        settings.storage_dtype,
        on_gpu=False,
        overlaps=overlap == "always",
        compresses=name == "compressed",
    )


@pytest.mark.parametrize("name", ["llama", "recomputed"])
def test_a_block_computes_while_both_neighbors_travel(tmp_path, monkeypatch, name):
    own = threading.local()
    in_flight = set()

    def executor():
        own.executor = Deferred()
        return own.executor

    def note(layer, grads):
        if layer.startswith("block2/"):
            in_flight.add(tuple((call.__name__, *unit) for call, unit in own.executor._calls))

    after_gradients(monkeypatch, note)
    trained(tmp_path, f"{RUNS[name]} --overlap always", 2, executor)
    block3, block1 = 1, 3  # units count from the head
    assert in_flight == {(("_gather", block1), ("_reduce", block3))}


@pytest.mark.parametrize("per_node, dp, overlaps", [(1, 2, True), (2, 2, False), (1, 1, False)])
def test_by_default_transfers_overlap_between_nodes(tmp_path, monkeypatch, per_node, dp, overlaps):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setattr("hpcai.comm.launch.placement.has_spare_core", lambda: False)
    *_, replica = trained(tmp_path, f"{LLAMA} --mesh dp={dp}", 2)
    assert (replica.weights.transfers.executor is not None) == overlaps


def test_a_wrong_order_costs_only_bytes(tmp_path, monkeypatch):
    expected, needed, _ = trained(tmp_path, f"{LLAMA} --overlap never", 2)
    monkeypatch.setattr("hpcai.parallel.pipeline._Pass._layers_in_order", lambda self: [0, -1])
    actual, gathered, _ = trained(tmp_path, f"{LLAMA} --overlap always", 2)
    assert np.array_equal(actual, expected)
    assert gathered > needed


def test_a_planted_missing_wait_is_caught(tmp_path, monkeypatch):
    flags = f"{RUNS['stage 2']} --overlap always"
    expected, *_ = trained(tmp_path, flags, 2, Deferred)
    monkeypatch.setattr(UnitTransfers, "wait_for", lambda self, buffer: None)
    assert not np.array_equal(trained(tmp_path, flags, 2, Deferred)[0], expected)


@device.only_standin
def test_a_gpu_transfers_on_another_stream_and_waits_for_it(tmp_path, monkeypatch):
    cupy = device.library("cupy")
    flags = "--hidden 8,8 --recompute --device cuda"
    expected, *_ = trained(tmp_path, f"{flags} --overlap never", 2)
    used = {"_gather": set(), "_reduce": set(), "layers": set()}

    def noting(method):
        def noted(self, unit):
            used[method.__name__].add(cupy.cuda.get_current_stream().ptr)
            method(self, unit)

        return noted

    for kind, name in ((zero.GatheredParameters, "_gather"), (zero.ShardedGradients, "_reduce")):
        monkeypatch.setattr(kind, name, noting(getattr(kind, name)))
    after_gradients(monkeypatch, lambda *_: used["layers"].add(cupy.cuda.get_current_stream().ptr))
    actual, _, replica = trained(tmp_path, flags, 2)
    assert namespace(replica.params) is cupy
    assert np.array_equal(actual, expected)
    assert used["_gather"] == used["_reduce"] != set()
    assert not used["_gather"] & used["layers"]

    monkeypatch.setattr(streams.SideStream, "join", lambda self: None)
    with contextlib.suppress(NonFiniteError):  # new memory holds NaN
        assert not np.array_equal(trained(tmp_path, flags, 2)[0], expected)
    cupy.cuda.Device().synchronize()
