"""Checkpoints of GPT-2 with ZeRO on thousands of ranks: what the ranks send each other, and who
reads what.

Nothing is allocated.
"""

import itertools
import pickle

import numpy as np
import pytest

from hpcai.checkpoint import assembly, format, image, manifest, naming
from hpcai.checkpoint.contents import ArraySpan, Manifest, Shard
from hpcai.checkpoint.image import Extent
from hpcai.checkpoint.shards import NO_CHECKSUM, StoredRun
from hpcai.comm import threads
from hpcai.comm.algorithms import schedule
from hpcai.common import arena

MODELS = {"small": (12, 768, 124_439_808), "1.5B": (48, 1600, 1_557_611_200)}
"""Layers, width, and the published number of parameters."""

ARRAYS = ("optimizer.mean", "optimizer.square", "params")
BUCKET_BYTES = 4 << 20
NAME = naming.name_of(1)


def gpt2(model):
    """Return the model's layout and its buckets."""
    layers, width, parameters = MODELS[model]
    shapes = {
        "token": (50257, width),
        "position": (1024, width),
        "norm.scale": (width,),
        "norm.shift": (width,),
    }
    matrices = {
        "qkv": (width, 3 * width),
        "out": (width, width),
        "up": (width, 4 * width),
        "down": (4 * width, width),
    }
    for layer in range(layers):
        for name, shape in matrices.items():
            shapes |= {f"{layer}.{name}.weight": shape, f"{layer}.{name}.bias": shape[1:]}
        shapes |= {
            f"{layer}.norm{i}.{name}": (width,) for i in (1, 2) for name in ("scale", "shift")
        }
    layout = arena.layout(shapes)
    assert sum(slot.stop - slot.start for slot in layout.slots) == parameters
    return layout, arena.buckets(layout, 4, BUCKET_BYTES)


def extents_of(rank, ranks, buckets):
    """Return what a rank writes with ZeRO: its chunk of each bucket of each array."""
    extents = []
    for bucket in buckets:
        chunk = schedule.split(bucket.stop - bucket.start, ranks, rank)
        if chunk.start < chunk.stop:
            extents += [
                Extent(array, 0, "float32", bucket.start + chunk.start, bucket.start + chunk.stop)
                for array in ARRAYS
            ]
    return extents


def shards_of(ranks, per_node, buckets, header_bytes):
    """Return the shards of all nodes by arithmetic, which is quicker than planning each."""
    starts = np.array([bucket.start for bucket in buckets])
    lengths = np.array([bucket.stop - bucket.start for bucket in buckets])
    bounds = starts + np.arange(0, ranks + 1, per_node)[:, None] * lengths // ranks
    shards = []
    for node, (first, after) in enumerate(itertools.pairwise(bounds)):
        first, after = first[first < after], after[first < after]
        elements = int((after - first).sum())
        spans = tuple(
            ArraySpan(
                array, 0, "float32", int(first.min()), int(after.max()), elements, 4 * elements, 0
            )
            for array in ARRAYS
        )
        shards.append(
            Shard(
                naming.shard(node, ranks // per_node),
                header_bytes + 12 * elements,
                header_bytes,
                NO_CHECKSUM,
                spans,
            )
        )
    return shards


def meta_of(layout, ranks):
    identity = {
        "model": "gpt",
        "hidden": [],
        "channels": [],
        "activation": "gelu",
        "batch": ranks,
        "optimizer": "adamw",
    }
    identity |= {
        "reduction": "mean",
        "seed": 0,
        "dtype": "f32",
        "parameters": [[s.name, s.shape] for s in layout.slots],
    }
    progress = {"step": 1, "history": [], "loss_sum": 0.0, "samples": 0}
    mesh = {"dp": ranks, "tp": 1, "pp": 1}
    return {
        "identity": identity,
        "progress": progress,
        "loss_scale": None,
        "mesh": mesh,
        "ranks": ranks,
        "counters": [[]],
    }


@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("ranks, per_node", [(1024, 128), (1024, 4), (16384, 128), (16384, 4)])
def test_the_manifest_and_the_values_that_ranks_send_grow_with_the_nodes(model, ranks, per_node):
    layout, buckets = gpt2(model)
    nodes = ranks // per_node
    by_rank = [extents_of(rank, ranks, buckets) for rank in range(ranks - per_node, ranks)]
    plan, offsets = image.plan([extent for extents in by_rank for extent in extents])
    shards = shards_of(ranks, per_node, buckets, plan.runs[0].at)
    assert shards[-1] == plan.describe(shards[-1].file)
    assert len(plan.runs) <= 3 * len(buckets) + plan.nbytes // image.RUN_BYTES, (
        "the ranks' chunks are joined"
    )
    assert len(pickle.dumps(by_rank)) + len(pickle.dumps(offsets)) < 4 << 20, (
        "sent once, within a node"
    )

    raw = manifest.encode(
        Manifest("training", 1, meta_of(layout, ranks), [format.full_layout(layout)], shards)
    )
    assert len(raw) < 80_000 + 400 * nodes
    reader = format.CheckpointReader(None, NAME, manifest.decode(raw, NAME))
    assert len(pickle.dumps(reader)) < 60_000 + 350 * nodes
    received = threads.run(2, lambda comm: comm.on_root(lambda: reader))[1]
    assert received.shards == shards


@pytest.mark.parametrize("readers", [1, 3, 30, 128, 129, 2048])
@pytest.mark.parametrize("per_node", [128, 1024])
def test_every_run_is_dealt_to_one_rank_and_a_header_is_read_by_few(readers, per_node, monkeypatch):
    layout, buckets = gpt2("small")
    shards = shards_of(1024, per_node, buckets, 1 << 16)
    reader = format.CheckpointReader(
        None, NAME, Manifest("training", 1, {}, [format.full_layout(layout)], shards)
    )
    runs = [StoredRun("params", i, i + 1, "float32", i, NO_CHECKSUM) for i in range(101)]
    monkeypatch.setattr(reader, "runs", lambda shard, array, layout: runs)
    wanted = [slice(0, layout.size)]
    dealt = [
        list(assembly.assigned_runs(reader, "params", 0, wanted, assembly.Readers(rank, readers)))
        for rank in range(readers)
    ]
    taken = [(shard.file, run) for of_rank in dealt for shard, own in of_rank for run in own]
    assert taken == [(shard.file, run) for shard in shards for run in runs]
    portions = shards[0].spans[0].nbytes // assembly.MIN_PORTION_BYTES
    assert sum(map(len, dealt)) == len(shards) * max(1, min(portions, readers // len(shards)))
    assert max(map(len, dealt)) == -(-len(shards) // readers)
