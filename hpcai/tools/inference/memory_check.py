"""Checks that a language model fits into memory, before any weight is downloaded or read."""

from __future__ import annotations

from math import ceil, prod

from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.comm.launch.launcher import launch
from hpcai.common import memory
from hpcai.common.integers import ceil_div
from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.ops.packed import PAGE, padded
from hpcai.parallel.mesh import Mesh
from hpcai.tools.inference.weights import BITS, HEAD_BITS, bits_of

CACHE_SHARE = 0.75
"""The KV cache takes at most this share of the memory that the weights leave free."""


def free_for_a_rank(mesh: Mesh) -> tuple[int, int]:
    """Return the bytes that the worst-off rank can take, and the number of ranks on its node.

    Collective.
    """
    node_limits = [1 << 62]  # unlimited, if nothing is known
    machine_free = memory.machine()
    if machine_free:
        node_limits.append(machine_free)
    node_limits += [free for _, free in memory.control_groups()]
    node_free = min(node_limits)

    world = mesh.world
    on_node = world.layout.nodes[world.layout.node_of(world.rank)]
    ranks = max(len(on_node), launch().local_size)  # with those of other replicas
    rank_free = max(0, min(node_free // ranks, memory.limit() or node_free))
    return world.allreduce_object((rank_free, ranks), min)


def engine_bytes(described: StoredModel, quantize: str) -> int:
    """Return the bytes of an Engine's weights on all ranks of a replica, without their scales."""
    block_weights = sum(
        prod(shape) for name, shape in described.shapes.items() if name.startswith("block")
    )
    table_weights = described.transformer.tokens * described.transformer.width
    bits = bits_of(quantize)
    head_bits = max(bits, HEAD_BITS)
    embedding_bits = 16 if quantize else 32
    return int(block_weights * bits + table_weights * (head_bits + embedding_bits)) // 8


def require(
    source: CheckpointReader, described: StoredModel, mesh: Mesh, quantize: str | None
) -> None:
    """Raise UsageError, on all ranks alike, if the weights do not fit into memory.

    Collective. quantize: as for `restore`.
    """
    parameters = sum(map(prod, described.shapes.values()))
    shards = mesh.tp.size * mesh.pp.size

    def needed_bytes(quantize: str | None) -> int:
        """Return the bytes that loading takes on all ranks of a replica; f32 has 4 a parameter."""
        if quantize is None:
            return 4 * parameters
        if isinstance(source, PretrainedReader):  # an Engine reads one parameter at a time
            return engine_bytes(described, quantize)
        return 4 * parameters + engine_bytes(described, quantize)

    rank_free, node_ranks = free_for_a_rank(mesh)
    available_bytes = rank_free * shards
    required_bytes = needed_bytes(quantize)
    if required_bytes <= available_bytes:
        return

    remedies = []
    if quantize is not None:
        fitting = [name for name in BITS if needed_bytes(name) <= available_bytes]
        if fitting:
            remedies.append(f"--quantize {fitting[0]}")
    nodes = ceil_div(required_bytes, max(1, rank_free * node_ranks))
    if nodes > 1:
        remedies.append(f"{nodes} such nodes with --mesh pp={nodes}")
    else:
        remedies.append(f"--mesh pp={node_ranks}")
    remedies.append(f"a model of {parameters * available_bytes // required_bytes:,} parameters")
    needed_gb = node_ranks * required_bytes / shards / 1e9
    free_gb = node_ranks * rank_free / 1e9
    raise UsageError(
        f"{source.path} does not fit into memory: for {parameters:,} parameters "
        f"{counted(node_ranks, 'rank needs', 'ranks need')} {needed_gb:,.1f} GB on a node, and "
        f"{free_gb:,.1f} GB are free. What would fit: {', or '.join(remedies)}"
    )


def cache_pages(described: StoredModel, mesh: Mesh, quantize: str) -> int:
    """Return how many pages of the KV cache fit beside the weights that an Engine is yet to pack.

    Collective.
    """
    model = described.transformer
    itemsize = 2 if quantize and model.family == "llama" else 4
    layers = ceil(model.layers / mesh.pp.size)
    heads = ceil(model.kv_heads / mesh.tp.size)
    page_bytes = layers * heads * PAGE * (model.head_width + padded(model.head_width)) * itemsize
    weight_bytes = 0
    if not described.quantized:
        weight_bytes = engine_bytes(described, quantize) // (mesh.tp.size * mesh.pp.size)
    rank_free, _ = free_for_a_rank(mesh)
    return max(1, int(CACHE_SHARE * (rank_free - weight_bytes) // page_bytes))
