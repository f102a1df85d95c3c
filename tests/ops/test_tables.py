"""Python and the kernels, which each state some tables by themselves, state the same."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms import schedule
from hpcai.comm.algorithms.table import ALGORITHM_NAMES
from hpcai.comm.base import protocols
from hpcai.comm.checking import checks
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import native as native_executor
from hpcai.comm.gpu import actions
from hpcai.comm.transport.shared_memory import node
from hpcai.common import environment
from hpcai.common.xp import CODES, CPU_DTYPES, DTYPES, FOLD_CODES, bfloat16
from hpcai.ops import blocks, native, shapes, signature, wire
from hpcai.ops.reference import codecs

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")


def upper(names):
    return tuple(name.upper() for name in names)


def stated_in_python():
    return {
        "kinds": upper(checks.NATIVE_KINDS),
        "statuses": node.STATUSES,
        "dtypes": (*upper(DTYPES | CPU_DTYPES), "BYTES"),
        "folds": upper(checks.FOLD_NUMBERS),
        "key": upper(checks.FIELDS),
        "actions": native_executor.ACTIONS,
        "step": native_executor.Row._fields,
        "gpu_actions": actions.ACTIONS,
        "gpu_values": actions.VALUES,
        "gpu_arrays": (actions.ARRAY_VALUES, actions.ALIGNMENT),
        "pack_rule": native_executor.PackRule._fields,
        "piece": schedule.PIECE_FIELDS,
        "schedule": (schedule.MAX_IN_FLIGHT, schedule.DIGEST.start, native_executor.OFFSET_BITS),
        "wire_formats": tuple(sorted(wire.FORMATS, key=wire.kernel_number)),
        "shape_code": (checks.SHAPE_FACTOR, checks.SHAPE_BITS),
        "place_bits": checks.OFFSET_BITS,
        "slot_alignment": protocols.ALIGNMENT,
        "most_ranks": node.MAX_RANKS,
        "block": blocks.BLOCK,
        "smallest_scale": codecs.SMALLEST_SCALE,
        "lane_types": tuple(shapes.LETTERS["L"].split("|")),
        "lanes": (f"{environment.PREFIX}LANES", *environment.LANES),
        "scalars": {name.upper(): letter for name, (letter, *_) in signature.SCALARS.items()},
        "array_rule": signature.ArrayRule._fields,
        "scalar_rule": signature.ScalarRule._fields,
        "max_cached_shapes": signature.MAX_CACHED_SHAPES,
    }


def test_every_table_of_the_kernels_is_the_one_of_python():
    theirs = native.kernels().tables()
    ours = stated_in_python()
    assert theirs.keys() == ours.keys()
    assert {
        name: (table, ours[name]) for name, table in theirs.items() if table != ours[name]
    } == {}


def test_python_numbers_its_enumerations_from_zero_in_table_order():
    assert tuple(getattr(node, name) for name in node.STATUSES) == tuple(range(len(node.STATUSES)))
    assert tuple(checks.KINDS.index(kind) for kind in checks.NATIVE_KINDS) == tuple(
        range(len(checks.NATIVE_KINDS))
    )
    assert [*(FOLD_CODES[dtype] for dtype in (DTYPES | CPU_DTYPES).values()), checks.BYTES] == list(
        range(len(FOLD_CODES) + 1)
    )
    assert [getattr(actions, name) // actions.VALUE for name in actions.VALUES[1:]] == list(
        range(1, len(actions.VALUES))
    )
    assert list(native.OPERATIONS.values()) == list(range(len(native.OPERATIONS)))


def test_a_key_has_its_numbers_where_its_fields_say():
    x = np.zeros((2, 3), np.float64)
    key = checks.key(0, "broadcast", x, "max", 7, "ring", None)
    assert dict(zip(checks.FIELDS, key, strict=True)) == {
        "valid": 1,
        "kind": checks.KINDS.index("broadcast"),
        "count": 6,
        "dtype": CODES[x.dtype],
        "operation": checks.OPERATIONS.index("max"),
        "choice": 7,
        "shape": checks.shape_code(x.shape),
        "algorithm": ALGORITHM_NAMES.index("ring"),
    }


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* got a value without axes")
def test_the_short_way_compares_the_same_numbers_as_the_long_way(monkeypatch):
    """Rank 0 goes the short way, where C++ makes the key, and rank 1 the long way, where Python
    does.
    """
    long_way = Communicator._checked
    went = set()

    def noted(comm, *arguments):
        went.add(comm.rank)
        return long_way(comm, *arguments)

    def program(comm):
        algorithm = ("auto", "node")[comm.rank]
        for shape in ((), (0,), (5,), (2, 3), (3, 2), (1, 2, 3), (0, 7), (1,) * 32):
            for dtype, op in itertools.product(FOLD_CODES, checks.OPERATIONS[1:]):
                if op == "mean" and np.dtype(dtype).kind in "iu":
                    continue  # the long way, in two parts
                if op in ("max", "min") and np.dtype(dtype).kind == "c":
                    continue  # refused
                if op in checks.LOGICAL or (
                    op in checks.BITWISE and np.dtype(dtype).kind not in "iu"
                ):
                    continue  # the long way, or refused
                comm.allreduce(
                    np.full(shape, 1 + comm.rank, dtype, order="F"), op, algorithm=algorithm
                )
                x = np.full(shape, 1 + comm.rank, dtype)
                comm.allreduce(x, op, algorithm=algorithm)
                comm.reduce_scatter(x, "".join(op), algorithm=algorithm)
            for letter in [*checks.FAST_PATH_DTYPES, bfloat16]:
                x = np.full(shape, 1 + comm.rank, letter)
                comm.allgather(x, algorithm=algorithm)
                comm.broadcast(x, 1, algorithm=algorithm)
                if shape[:1] == (2,):
                    comm.collective("alltoall", x, "", 0, algorithm)

    monkeypatch.setattr(Communicator, "_checked", noted)
    threads.run(2, program)
    assert went == {1}
