"""Makes short arrays travel as long ones do: in several blocks, along several rails, in many
segments.
"""

from hpcai.comm.algorithms import hierarchical, pairwise, table
from hpcai.comm.algorithms.schedule import Pacing
from hpcai.comm.executors import cost_model


def cut_finely(monkeypatch, segment_bytes, depth=3):
    build = table.build
    monkeypatch.setattr(
        table,
        "build",
        lambda *given, **named: build(*given[:4], Pacing(segment_bytes, depth), **named),
    )
    monkeypatch.setattr(table, "RING_MESSAGE_BYTES", segment_bytes)
    monkeypatch.setattr(table, "HALVING_RAIL_BYTES", segment_bytes)
    # what it counts now must not stay in its cache
    monkeypatch.setattr(cost_model, "terms", cost_model.terms.__wrapped__)
    for module in (hierarchical, pairwise):
        monkeypatch.setattr(module, "BLOCK_BYTES", 64 * segment_bytes)
