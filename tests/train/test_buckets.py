"""The size of buckets between nodes, the choice of a thread beside backward, and the size in
checkpoints.
"""

import threading

import pytest

from hpcai.checkpoint import format
from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from hpcai.comm.launch import placement
from hpcai.comm.watchdog.background import Background
from hpcai.data import sources
from hpcai.train import buckets
from hpcai.train.checkpoints import contents
from hpcai.train.step import train_step
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.train import planned
from tests.support.train.loop import final, options, train
from tests.support.train.planned import new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")

MIB = 1 << 20
FABRIC = Constants(message_s=2e-6, network_byte_s=5e-11)
ETHERNET = Constants(message_s=30e-6, network_byte_s=8e-9)
TWO_LAYERS = ("--hidden", "512,512")
"""A model of 1.1 MiB, which buckets of 1 MiB cut in two."""


@pytest.fixture
def tune(monkeypatch):
    """Make each rank a node, and return the function that sets the tuned constants."""
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    return lambda constants: monkeypatch.setattr(
        cost_model, "load", lambda *_: (constants, "tuned")
    )


def replica_of(chosen):
    dataset = sources.load("digits")
    return threads.run(2, lambda comm: new_replica(chosen, dataset, comm))[0]


def recorded(tmp_path, run="run"):
    return format.read(newest_checkpoint(tmp_path / run))[1].meta["buckets"]


@pytest.mark.parametrize(
    "nodes, constants, mib",
    [
        (2, FABRIC, 4),
        (16, FABRIC, 4),
        (100, FABRIC, 16),
        (1000, FABRIC, 25),
        (2, ETHERNET, 1),
        (100, ETHERNET, 2),
        (2, Constants(message_s=0, network_byte_s=0), 25),
    ],
)
def test_buckets_grow_with_the_nodes_and_the_speed_of_the_link(nodes, constants, mib):
    assert buckets.size_between_nodes(NodeLayout.of_sizes([4] * nodes), constants) == mib * MIB


@pytest.mark.parametrize(
    "sizes, per_node, constants, spare_core, gain_s",
    [
        ([10**8], 1, ETHERNET, True, 0),
        ([10**6, 10**8], 1, ETHERNET, True, 8e-3 - 50e-6),
        ([10**6, 10**6, 1], 1, ETHERNET, False, 15.4e-3 - 100e-6),
        ([10**7, 1], 1, FABRIC, True, 500e-6 - 50e-6),
        ([10**7, 1], 1, FABRIC, False, -2.5e-3 - 50e-6),
        ([10**7, 1], 100, FABRIC, False, 470e-6 - 50e-6),
        ([1000, 1000], 1, FABRIC, True, 50e-9 - 50e-6),
    ],
)
def test_the_gain_of_overlap(sizes, per_node, constants, spare_core, gain_s):
    assert buckets.overlap_gain_s(
        sizes, NodeLayout.of_sizes([per_node] * 2), constants, spare_core
    ) == pytest.approx(gain_s)


@pytest.mark.parametrize(
    "flags, constants, spare_core, nbytes, overlaps",
    [
        ("", ETHERNET, False, MIB, True),
        ("", FABRIC, True, 4 * MIB, False),
        ("--overlap always", FABRIC, False, 4 * MIB, True),
        ("--overlap never", ETHERNET, True, 25 * MIB, False),
        ("--bucket-bytes 1000000", FABRIC, True, 10**6, True),
        ("--bucket-bytes 1000000", FABRIC, False, 10**6, False),
    ],
)
def test_a_replica_between_nodes_follows_the_tuning(
    tmp_path, tune, monkeypatch, flags, constants, spare_core, nbytes, overlaps
):
    tune(constants)
    monkeypatch.setattr(placement, "has_spare_core", lambda: spare_core)
    replica = replica_of(options(tmp_path, *TWO_LAYERS, *flags.split()))
    assert replica.bucket_bytes == nbytes
    assert len(replica.buckets) == (2 if nbytes <= MIB else 1)
    assert isinstance(replica.executor, Background) == overlaps


@pytest.mark.parametrize("overlap, nbytes", [("auto", 25 * MIB), ("always", MIB)])
def test_one_node_ignores_the_tuning(tmp_path, monkeypatch, overlap, nbytes):
    monkeypatch.setattr(cost_model, "load", None)
    assert replica_of(options(tmp_path, "--overlap", overlap)).bucket_bytes == nbytes


@pytest.mark.slow
def test_the_calling_thread_reduces_only_the_last_bucket(tmp_path, tune):
    tune(ETHERNET)
    chosen = options(tmp_path, *TWO_LAYERS)
    dataset = sources.load("digits")

    def program(comm):
        replica = new_replica(chosen, dataset, comm)
        callers = []
        filled = replica.strategy.filled
        replica.strategy = replica.strategy._replace(
            filled=lambda state, i: callers.append(threading.current_thread()) or filled(state, i)
        )
        train_step(replica, dataset.x_train[:4].astype("f4"), dataset.y_train[:4], 8, 0, 0.1)
        return [caller is threading.current_thread() for caller in callers]

    assert threads.run(2, program) == [[False, True]] * 2


@pytest.mark.slow
def test_a_resume_on_the_same_layout_keeps_its_bits_after_new_tuning(tmp_path, tune):
    flags = [*TWO_LAYERS, "--allreduce-algorithm", "ring"]
    tune(ETHERNET)
    train(3, options(tmp_path, *flags, "--steps", "4", run="whole"))
    train(3, options(tmp_path, *flags, "--steps", "2"))
    tune(FABRIC)
    train(3, options(tmp_path, *flags, "--steps", "4", "--resume", "auto"))
    train(3, options(tmp_path, *flags, "--steps", "4", run="retuned"))
    whole, resumed, retuned = (
        final(tmp_path, run)["params"].tobytes() for run in ("whole", "run", "retuned")
    )
    assert resumed == whole != retuned
    assert recorded(tmp_path) == {"bytes": MIB, "layout": "3 nodes of 1 rank"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "ranks, flags, nbytes", [(2, "", MIB), (3, "", 4 * MIB), (2, "--bucket-bytes 5000", 5000)]
)
def test_another_layout_or_an_option_replaces_the_recorded_size(
    tmp_path, tune, ranks, flags, nbytes
):
    tune(ETHERNET)
    train(2, options(tmp_path, "--model", "softmax", "--steps", "1"))
    tune(FABRIC)
    train(
        ranks,
        options(tmp_path, "--model", "softmax", "--steps", "2", "--resume", "auto", *flags.split()),
    )
    assert recorded(tmp_path)["bytes"] == nbytes


@pytest.mark.parametrize("ranks, nbytes", [(2, MIB), (3, 4 * MIB)])
def test_a_checkpoint_without_a_size_resumes_with_the_fixed_one(
    tmp_path, tune, monkeypatch, ranks, nbytes
):
    tune(FABRIC)
    meta = contents._meta

    def without_buckets(*arguments):
        return {name: value for name, value in meta(*arguments).items() if name != "buckets"}

    with monkeypatch.context() as patch:
        patch.setattr(contents, "_meta", without_buckets)
        train(2, options(tmp_path, "--model", "softmax", "--steps", "1"))
    train(ranks, options(tmp_path, "--model", "softmax", "--steps", "2", "--resume", "auto"))
    assert recorded(tmp_path)["bytes"] == nbytes


def test_a_recovery_keeps_the_size_also_on_ranks_that_join(tmp_path, tune):
    tune(FABRIC)
    chosen = options(tmp_path, "--model", "softmax")
    dataset = sources.load("digits")

    def program(comm):
        before = comm.split(0 if comm.rank < 2 else None)
        old = None if before is None else new_replica(chosen, dataset, before, bucket_bytes=1000)
        return planned.rebuild_replica(
            chosen, dataset, comm, old, {0, 1}, None, joined=True
        ).bucket_bytes

    assert threads.run(3, program) == [1000] * 3
