"""Compares the memory that a language model needs with the memory that is free, before any weight
is downloaded or read.
"""

from __future__ import annotations

from math import ceil, prod

from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.comm.launch.launcher import launch
from hpcai.core import memory
from hpcai.core.text import counted
from hpcai.errors import UsageError
from hpcai.inference.weights import BITS, HEAD_BITS, bits_of
from hpcai.ops.packed import PAGE, padded
from hpcai.parallel.mesh import Mesh

CACHE_SHARE = 0.75
"""The KV cache takes at most this share of the memory that the weights leave free."""


def free_for_a_rank(mesh: Mesh) -> tuple[int, int]:
    """Return the bytes that the worst-off rank can take, and the number of ranks on its node.

    Collective.
    """
    shared = min(
        [1 << 62, *filter(None, [memory.machine()]), *(free for _, free in memory.control_groups())]
    )
    world = mesh.world
    on_node = world.layout.nodes[world.layout.node_of(world.rank)]
    ranks = max(len(on_node), launch().local_size)  # with those of other replicas
    return world.allreduce_object(
        (max(0, min(shared // ranks, memory.limit() or shared)), ranks), min
    )


def engine_bytes(described: StoredModel, quantize: str) -> int:
    """Return the bytes of an Engine's weights on all ranks of a replica together, without the
    scales of quantized matrices.
    """
    in_blocks = sum(
        prod(shape) for name, shape in described.shapes.items() if name.startswith("block")
    )
    bits = bits_of(quantize)
    table = described.transformer.tokens * described.transformer.width
    return int(in_blocks * bits + table * (max(bits, HEAD_BITS) + (16 if quantize else 32))) // 8


def require(
    source: CheckpointReader, described: StoredModel, mesh: Mesh, quantize: str | None
) -> None:
    """Raise UsageError, on all ranks alike, if the weights do not fit into memory.

    Collective. quantize: as for `restore`.
    """
    parameters = sum(map(prod, described.shapes.values()))
    parts = mesh.tp.size * mesh.pp.size

    def needed(form: str | None) -> int:
        restored = (
            0 if form is not None and isinstance(source, PretrainedReader) else 4 * parameters
        )
        return restored + (0 if form is None else engine_bytes(described, form))

    (free, ranks), total = free_for_a_rank(mesh), needed(quantize)
    if total <= free * parts:
        return
    nodes = -(-total // max(1, free * ranks))
    fitting = [
        f"--quantize {form}"
        for form in BITS
        if quantize is not None and needed(form) <= free * parts
    ][:1]
    fitting.append(
        f"{nodes} such nodes with --mesh pp={nodes}" if nodes > 1 else f"--mesh pp={ranks}"
    )
    fitting.append(f"a model of {parameters * free * parts // total:,} parameters")
    raise UsageError(
        f"{source.path} does not fit into memory: for {parameters:,} parameters "
        f"{counted(ranks, 'rank needs', 'ranks need')} {ranks * total / parts / 1e9:,.1f} GB on a "
        f"node, and {ranks * free / 1e9:,.1f} GB are free. What would fit: {', or '.join(fitting)}"
    )


def cache_pages(described: StoredModel, mesh: Mesh, quantize: str) -> int:
    """Return how many pages of the KV cache fit beside an Engine's weights, which are not packed
    yet.

    Collective.
    """
    model = described.transformer
    itemsize = 2 if quantize and model.family == "llama" else 4
    layers = ceil(model.layers / mesh.pp.size)
    heads = ceil(model.kv_heads / mesh.tp.size)
    page_bytes = layers * heads * PAGE * (model.head_width + padded(model.head_width)) * itemsize
    packed = (
        0
        if described.quantized
        else engine_bytes(described, quantize) // (mesh.tp.size * mesh.pp.size)
    )
    return max(1, int(CACHE_SHARE * (free_for_a_rank(mesh)[0] - packed) // page_bytes))
