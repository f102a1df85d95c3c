"""What a rank reads and receives at the start of a llama with Adam under --zero 3.

The count uses the trainer's plans, and allocates nothing. A real run of a small model confirms it.
"""

import json
import threading
from collections import Counter
from math import prod
from typing import NamedTuple

import numpy as np
import pytest
from safetensors.numpy import save_file

import hpcai
from hpcai.checkpoint import assembly, finding, format, image, naming, streams
from hpcai.checkpoint.assembly import ALONE, Readers
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.pretrained import hub, parallel_read, safetensors
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.checkpoint.redistribute import Owners
from hpcai.comm import Communicator, schedule
from hpcai.train import replica
from hpcai.train.state import random_init
from tests.support.nodes import on_nodes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

FIELDS = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers")
LLAMA_70B = (128_256, 8192, 28_672, 80)
SMALL = (256, 128, 448, 4)
ARRAYS = ("optimizer.mean", "optimizer.square", "params")


class Cost(NamedTuple):
    """The bytes that a rank reads, its requests, and the bytes that it gets, also from itself."""

    read: int
    requests: int
    delivered: int


class Llama:
    def __init__(self, folder, sizes):
        config = dict(zip(FIELDS, sizes, strict=True), max_position_embeddings=8)
        config |= {"model_type": "llama", "num_attention_heads": 64, "num_key_value_heads": 8}
        folder.mkdir(exist_ok=True)
        (folder / hub.CONFIG).write_text(json.dumps(config))
        source = PretrainedReader("owner/never-fetched", folder)
        model = source.described.build()
        self.pieces = source.model.pieces
        self.layout = random_init.flat_layout(model, model)
        self.units = replica.zero_units(model, np.dtype(np.float32), None)

    def shard(self, rank, ranks):
        for unit in self.units:
            chunk = schedule.split(unit.stop - unit.start, ranks, rank)
            yield unit.start + chunk.start, unit.start + chunk.stop

    def delivered(self, layout, named_boxes, sampled, ranks):
        runs = [(*run, rank) for rank in sampled for run in self.shard(rank, ranks)]
        owners = Owners(layout, np.array(runs))
        nbytes = Counter()
        for name, box in named_boxes:
            for rank, piece in owners.pieces(name, box):
                nbytes[rank] += 4 * prod(stop - start for start, stop in piece)
        return nbytes

    def checkpoint(self, ranks, per_node):
        """Return a reader of the files that these ranks would write."""
        plans = {}
        for node in range(ranks // per_node):
            extents = [
                image.Extent(array, 0, "float32", *run)
                for rank in range(node * per_node, (node + 1) * per_node)
                for run in self.shard(rank, ranks)
                for array in ARRAYS
            ]
            plans[naming.shard(node, ranks // per_node)], _ = image.plan(extents)
        shards = [plan.describe(file) for file, plan in plans.items()]
        source = format.CheckpointReader(
            None, "", Manifest("training", 1, {}, [self.layout], shards)
        )
        source._read_header = lambda shard: plans[shard.file].runs
        return source

    def resume_costs(self, source, sampled, ranks):
        def portion(readers):
            everything = [slice(0, self.layout.size)]
            for array in ARRAYS:
                yield from assembly.assigned_runs(source, array, 0, everything, readers)

        stream = (("", ((run.start, run.stop),)) for _, runs in portion(ALONE) for run in runs)
        delivered = self.delivered(streams.as_one_part(self.layout.size), stream, sampled, ranks)
        for rank in sampled:
            own = list(portion(Readers(rank, ranks)))
            requests = [shard.header_bytes for shard in dict(own)]
            for _, runs in own:
                requests += [sum(r.nbytes for r in group) for group in format._group_requests(runs)]
            yield Cost(sum(requests), len(requests), delivered[rank])

    def weights_costs(self, sampled, ranks):
        """Count the parameters of a folder of 16-bit weights, without their digest."""
        stream = ((piece.ours, piece.box) for piece in self.pieces)
        delivered = self.delivered(self.layout, stream, sampled, ranks)
        for rank in sampled:
            runs = parallel_read.requests(self.pieces, self.layout, Readers(rank, ranks))
            yield Cost(sum(2 * (run.stop - run.start) for run in runs), len(runs), delivered[rank])


@pytest.mark.parametrize("per_node, ranks", [(128, 1024), (128, 768), (4, 1024), (4, 1000)])
def test_a_rank_of_70b_reads_and_gets_its_share_at_a_resume(tmp_path, per_node, ranks):
    llama = Llama(tmp_path, LLAMA_70B)
    assert llama.layout.size == 70_553_706_496
    share = 12 * llama.layout.size / ranks
    source = llama.checkpoint(1024, per_node)
    costs = list(llama.resume_costs(source, range(0, ranks, 93), ranks))
    most = Cost(*np.max(costs, axis=0).tolist())
    print(f"share {share:.0f}: {most}")
    assert all(cost.delivered == pytest.approx(share, rel=0.001) for cost in costs)
    assert most.read < 1.35 * share
    assert most.requests < most.read / (4 << 20)


def test_a_rank_of_70b_reads_and_gets_its_share_of_pretrained_weights(tmp_path):
    llama = Llama(tmp_path, LLAMA_70B)
    elements = llama.layout.size / 1024
    costs = list(llama.weights_costs(range(0, 1024, 41), 1024))
    most = Cost(*np.max(costs, axis=0).tolist())
    print(f"share {4 * elements:.0f}: {most}")
    assert all(cost.delivered == pytest.approx(4 * elements, rel=0.001) for cost in costs)
    assert most.read < 1.02 * 2 * elements
    assert most.requests <= 28


@pytest.fixture
def small(tmp_path, monkeypatch):
    """Return a small llama, whose weights are in the folder `model`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(streams, "WINDOW_ELEMENTS", 1 << 14)
    llama = Llama(tmp_path / "model", SMALL)
    rng = np.random.default_rng(0)
    tensors = {p.theirs: rng.normal(0, 0.02, p.shape).astype(np.float16) for p in llama.pieces}
    save_file(tensors, tmp_path / "model" / hub.WEIGHTS)
    (tmp_path / "a.txt").write_text("to be or not to be " * 10)
    return llama


def traffic_of_start(hosts, **options):
    """Train, and return for each rank the bytes of each read, hashed tensor and received message."""
    local = threading.local()

    def note(kind, nbytes):
        if hasattr(local, "log") and nbytes:
            local.log[kind].append(nbytes)

    def spy(owner, name, kind, size):
        original = getattr(owner, name)

        def counted(*arguments, **keywords):
            result = original(*arguments, **keywords)
            note(kind, size(result, *arguments))
            return result

        patched.setattr(owner, name, counted)

    def checksum(tensor):
        note("hashed", tensor.nbytes)
        return format.checksum(tensor.mapped().tobytes())

    def train(comm):
        local.log = {"read": [], "hashed": [], "received": []}
        usual = {"data": "text:a.txt", "context": 8, "batch": 4, "steps": 1, "optimizer": "adam"}
        hpcai.fit(comm=comm, run_dir="run", **usual | options)
        return local.log

    with pytest.MonkeyPatch.context() as patched:
        spy(format.CheckpointReader, "_read_bytes", "read", lambda raw, *_: len(raw))
        spy(safetensors.StoredTensor, "read", "read", lambda values, *_: values.nbytes)
        spy(Communicator, "alltoallv", "received", lambda result, *_: result[0].nbytes)
        spy(Communicator, "broadcast", "received", lambda values, *_: values.nbytes)
        patched.setattr(safetensors.StoredTensor, "checksum", checksum)
        return on_nodes(hosts, train)


def assert_as_counted(logs, costs):
    for log, cost in zip(logs, costs, strict=True):
        assert (sum(log["read"]), len(log["read"])) == (cost.read, cost.requests)
        assert sum(log["received"]) < 1.05 * cost.delivered


def assert_hashed_together(logs, llama):
    hashed = [sum(log["hashed"]) for log in logs]
    assert sum(hashed) == 2 * llama.layout.size
    assert max(hashed) < 1.2 * min(hashed)


def test_a_real_start_is_as_counted(small):
    logs = traffic_of_start("aabb", weights="model", zero=3)
    assert_as_counted(logs, small.weights_costs(range(4), 4))
    assert_hashed_together(logs, small)
    assert finding.newest("run").record.parents[0]["digest"] == finding.newest("model").digest

    logs = traffic_of_start("abc", weights="model", zero=3, resume="auto", steps=2)
    assert_as_counted(logs, small.resume_costs(small.checkpoint(4, 2), range(3), 3))


def test_the_ranks_of_a_node_divide_the_reading_of_a_frozen_model(small):
    logs = traffic_of_start("aabb", weights="model", lora_rank=2)
    assert [sum(log["read"]) for log in logs] == pytest.approx([small.layout.size] * 4, rel=0.05)
    assert_hashed_together(logs, small)
    assert_hashed_together(traffic_of_start("ab", weights="run"), small)


def test_all_ranks_divide_the_reading_of_a_teacher(small):
    logs = traffic_of_start("ab", teacher="model", model="llama", layers=1, width=16)
    assert [sum(log["read"]) for log in logs] == pytest.approx([small.layout.size] * 2, rel=0.05)
    assert_hashed_together(logs, small)
