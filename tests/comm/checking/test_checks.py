"""The argument checks without ranks: both sides of each limit.

tests/comm/checking/misuse.py makes such calls on ranks.
"""

import pickle
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm.algorithms.table import ALGORITHM_NAMES
from hpcai.comm.base import pickles
from hpcai.comm.checking import checks
from hpcai.common.xp import DTYPES, bfloat16
from hpcai.errors import HpcaiError

GAPS = np.zeros((4, 4))[:, ::2]
FIXED = np.zeros(3)
FIXED.flags.writeable = False


class Transport:
    size = 4


class Library(Transport):
    def library_allreduce(self):
        pass


@pytest.mark.parametrize(
    "x, error, words",
    [
        ([1.0], TypeError, "expected a numpy array, got builtins.list"),
        (np.float32(1), TypeError, "expected a numpy array, got numpy.float32"),
        (np.ma.zeros(3), TypeError, "plain numpy array, got MaskedArray"),
        (np.zeros((2, 2)).view(np.matrix), TypeError, "plain numpy array, got matrix"),
        (np.zeros(3, object), TypeError, "cannot move Python objects"),
        (np.zeros(3, [("a", object)]), TypeError, "cannot move Python objects"),
        (GAPS, ValueError, "expected a contiguous array"),
        (np.zeros((3, 4)).T[1:], ValueError, "expected a contiguous array"),
    ],
)
def test_memory_that_cannot_be_moved(x, error, words):
    for problem in (
        checks.memory_problem("send", x),
        checks.array_problem("broadcast", x, ""),
        checks.array_problem("allreduce", x, "sum"),
    ):
        assert type(problem) is error
        assert words in str(problem)


@pytest.mark.parametrize(
    "x",
    [
        np.zeros(3),
        np.zeros((2, 0)),
        np.zeros((4, 4), np.uint8),
        np.zeros(3, [("a", "i4")]),
        GAPS[:1, :1],
    ],
)
def test_memory_that_can_be_moved(x):
    assert checks.memory_problem("send", x) is None
    assert checks.array_problem("broadcast", x, "") is None
    assert checks.memory_problem("send", FIXED) is None
    assert "writeable" in str(checks.array_problem("broadcast", FIXED, ""))


@pytest.mark.parametrize("kind", checks.REDUCING)
def test_dtypes_and_operations_that_can_be_reduced(kind):
    for dtype in DTYPES.values():
        for op in ("sum", "mean", "max", "min"):
            assert checks.array_problem(kind, np.zeros(3, dtype), op) is None
    for op in ("max", "min"):
        assert checks.array_problem(kind, np.zeros(3, bool), op) is None
    for op in ("sum", "mean"):
        assert "to count, convert" in str(checks.array_problem(kind, np.zeros(3, bool), op))
    for op in ("", "product", None, 3, ["sum"]):
        assert "there are sum, mean, max, min" in str(checks.array_problem(kind, np.zeros(3), op))
    for dtype in (np.clongdouble, np.complex64, ">f4", "S4", np.longdouble):
        assert type(checks.array_problem(kind, np.zeros(3, dtype), "max")) is TypeError
        assert checks.array_problem("allgather", np.zeros(3, dtype), "") is None


@pytest.mark.parametrize("peer", [-1, 2, 4, 1.0, None, "1", True, np.True_, np.float64(1)])
def test_a_peer_is_the_number_of_another_rank(peer):
    problem = str(checks.peer_problem("isend", peer, 0, 2, 4))
    assert "of rank" not in problem
    assert repr(peer) in problem
    assert "the ranks are 0 to 3" in problem
    # which does not wait
    assert (checks.peer_problem("send", peer, 0, 2, 4) is None) == (
        peer == 2 and checks.is_integer(peer)
    )


def test_peers_and_lanes_that_are_right():
    for peer in (0, 1, 3, np.int8(3)):
        for lane in (0, 1, np.int64(1)):
            assert checks.peer_problem("send", peer, lane, 2, 4) is None
    for lane in (-1, 2, True, 0.0, None):
        assert "lanes 0 and 1" in str(checks.peer_problem("send", 1, lane, 2, 4))
    assert "there are no others" in str(checks.peer_problem("irecv", 0, 0, 0, 1))


def test_colors_and_keys():
    for color in (None, True, np.False_, 0, 2**31 - 1, np.uint8(7)):
        assert checks.split_problem(color, None) is None
    for color in (-1, 2**31, 1.0, "1", [0]):
        assert repr(color) in str(checks.split_problem(color, None))
    for key in (None, 0, -(2**31), 2**31 - 1, np.int8(-7)):
        assert checks.split_problem(0, key) is None
    for key in (-(2**31) - 1, 2**31, 1.0, "1", True):
        assert repr(key) in str(checks.split_problem(None, key))


def test_shapes_and_dtypes_of_symmetric_arrays():
    for shape in (0, 7, (), (0, 5), [2, 3], (1,) * 32, (2**37 - 1,), np.int64(3), (np.int8(2), 3)):
        assert checks.empty_problem(shape, np.float64) is None
    for shape in (-1, (3, -1), (1,) * 33, 2**37, (2**20, 2**17), (2**62, 4)):
        assert type(checks.empty_problem(shape, np.float64)) is ValueError
    for shape in (1.5, "3", None, (2, None), {3}, True, (True,), np.zeros(2)):
        assert type(checks.empty_problem(shape, np.float64)) is TypeError
    for dtype in (object, "nothing", [("a", object)], "S0", "V0", np.dtype((np.float32, 3)), 3):
        assert type(checks.empty_problem(3, dtype)) is TypeError
    for dtype in (bfloat16, bool, "S4", [("a", "i4")], None):
        assert checks.empty_problem(3, dtype) is None


def test_roots_and_algorithms():
    for root in (0, 3, np.int32(2)):
        assert checks.choice_problem("broadcast", root, "auto", Transport, False) is None
    for root in (-1, 4, 1.0, True, None, "0"):
        assert "is not one of 4 ranks, 0 to 3" in str(
            checks.choice_problem("broadcast", root, "auto", Transport, True)
        )
    for algorithm in ALGORITHM_NAMES:
        assert checks.choice_problem("allreduce", 0, algorithm, Library, True, on_gpu=True) is None
        known = algorithm in ("auto", "node", "ring")
        assert (checks.choice_problem("allgather", 0, algorithm, Library, True) is None) == known
    assert "for arrays on GPUs" in str(checks.choice_problem("allreduce", 0, "nccl", Library, True))
    for algorithm in ("", "tree", None, 3, ["ring"]):
        assert "unknown algorithm" in str(
            checks.choice_problem("allreduce", 0, algorithm, Library, True)
        )
    assert "needs MPI" in str(checks.choice_problem("allreduce", 0, "mpi", Transport, True))
    assert "share memory" in str(checks.choice_problem("allreduce", 0, "node", Library, False))

    class Alone(Transport):
        size = 1

    assert checks.choice_problem("allreduce", 0, "node", Alone, False) is None


def test_calls_that_differ_have_keys_that_differ():
    x = np.zeros((2, 3), np.float32)
    first = checks.key(1, "allreduce", x, "sum", 0, "auto", None)
    others = [
        (1, "reduce_scatter", x, "sum", 0, "auto", None),
        (1, "allreduce", x.reshape(3, 2), "sum", 0, "auto", None),
        (1, "allreduce", x.reshape(6), "sum", 0, "auto", None),
        (1, "allreduce", x.reshape(1, 6), "sum", 0, "auto", None),
        (1, "allreduce", x.reshape(6)[:5], "sum", 0, "auto", None),
        (1, "allreduce", x.astype(np.int32), "sum", 0, "auto", None),
        (1, "allreduce", x.astype(">f4"), "sum", 0, "auto", None),
        (1, "allreduce", x.view([("a", "f4")]), "sum", 0, "auto", None),
        (1, "allreduce", x, "mean", 0, "auto", None),
        (1, "allreduce", x, "sum", 1, "auto", None),
        (1, "allreduce", x, "sum", 0, "ring", None),
        (1, "allreduce", None, "sum", 0, "auto", None),
        (1, "allreduce", x, "sum", 0, "auto", ValueError()),
    ]
    keys = [checks.key(*other) for other in others]
    assert len({first, *keys}) == 1 + len(others)
    assert first == checks.key(2, "allreduce", x.copy(), "sum", 0, "node", None)
    assert checks.key(1, "allreduce", x, "sum", 0, "auto", ValueError()) != checks.key(
        2, "allreduce", x, "sum", 0, "auto", ValueError()
    )
    assert (
        max(checks.shape_code((2**40, 2**40, 2**40)), checks.shape_code((2**63 - 1,) * 9)) < 2**61
    )


def test_a_call_in_words():
    x = np.zeros((2, 3), np.float32)
    assert (
        checks.describe("allreduce", x, "sum", 0, 7, "ring")
        == "allreduce of float32[2, 3] op sum by ring (call 7)"
    )
    assert checks.describe("broadcast", x, "", 2, 1) == "broadcast of float32[2, 3] root 2 (call 1)"
    assert checks.describe("barrier", None, "", 0, 3) == "barrier (call 3)"
    assert checks.describe("leave", None, "", 0, 3) == "left (its program ended)"
    assert checks.name_ranks([4]) == "rank 4"
    assert checks.name_ranks([4, 5]) == "ranks 4, 5"
    assert checks.name_ranks(list(range(8))) == "ranks 0, 1, 2, 3, 4, 5, 6, 7"
    assert checks.name_ranks(list(range(10))) == "ranks 0, 1, 2, 3, 4, 5, 6, 7 and 2 more"


def test_bools_and_unaligned_arrays_are_reduced_as_copies():
    x = np.zeros(3, np.float32)
    raw = np.zeros(13, np.uint8)
    askew = raw[1:].view(np.float32)
    assert checks.reducible_copy(x, "sum") is x
    assert checks.reducible_copy(askew, "") is askew
    assert checks.reducible_copy(askew, "sum").flags.aligned
    assert checks.reducible_copy(np.ones(3, bool), "max").dtype == np.int32
    assert checks.reducible_copy(np.ones(3, bool), "").dtype == bool


class PickledAsItsBase(ValueError):
    def __reduce__(self):
        return ValueError, self.args


class TakesTwoArguments(ValueError):
    def __init__(self, text, line):
        super().__init__(text)


@pytest.mark.parametrize(
    "error", [PickledAsItsBase("no"), TakesTwoArguments("no", 3)], ids=["another type", "an error"]
)
def test_an_error_that_pickle_does_not_restore_is_sent_as_its_name_and_text(error):
    received = pickle.loads(pickle.dumps(pickles.picklable_error(error)))
    assert type(received) is HpcaiError
    assert str(received) == f"{type(error).__name__}: no"


@pytest.mark.parametrize(
    "shape, strides, overlaps",
    [
        ((2,), (3,), True),
        ((2,), (-4,), False),
        ((1, 2), (0, 8), False),
        ((2, 3), (20, 8), False),
        ((2, 3), (19, 8), True),
    ],
)
def test_elements_overlap_if_a_stride_is_shorter_than_what_it_steps_over(shape, strides, overlaps):
    x = np.ndarray(shape, np.float32, bytearray(64), 8, strides)
    assert checks.may_overlap_itself(x) is overlaps
    assert checks.needs_c_order("allreduce", x) is not overlaps


def test_integer_sums_that_may_overflow():
    for values in ([], [-42, 42]):
        assert not checks.may_overflow(np.array(values, np.int8), 3)
    for values in ([43], [-43, 0]):
        assert checks.may_overflow(np.array(values, np.int8), 3)
    for dtype, op, wide in [("i2", "mean", "i8"), ("i2", "sum", "i2"), ("i4", "mean", "i4")]:
        assert checks.reducible_copy(np.ones(1, dtype), op).dtype == wide


def test_members_and_tags_of_groups():
    assert checks.group_problem([3, 0], 32767, 3, 4) is None
    for ranks in ((), 3, (3, 3), (3, 4), (3, -1), (3, True)):
        assert "different ranks from 0 to 3" in str(checks.group_problem(ranks, 0, 3, 4))
    for tag in (-1, 32768, 1.0):
        assert "a tag from 0 to 32767" in str(checks.group_problem([3], tag, 3, 4))


def test_a_bucket_has_plain_f32_arrays_of_its_lengths_and_a_residual_that_covers_it():
    call = SimpleNamespace(lengths=[2], extent=3, form="int8")
    x = np.zeros(4, np.float32)
    for residual in (None, x[:3], x):
        assert checks.bucket_problem(call, [x[:2]], residual) is None
    assert "lengths [2, 3], got [2, 2]" in str(checks.bucket_problem(call, [x[:2]], x[:2]))
    for run in (x[::2], np.zeros(2), np.broadcast_to(x[:2], 2)):
        assert "contiguous, writeable f32" in str(checks.bucket_problem(call, [run], None))


@pytest.mark.parametrize(
    "kind, x, ending",
    [
        ("alltoall", [FIXED], "got builtins.list"),
        ("alltoall", [FIXED, 3, FIXED], "got builtins.list"),
        ("alltoall", [1, 2], "got builtins.list"),
        ("alltoall", (FIXED, 3), "pass the array itself, and any counts as an argument"),
        ("gather", None, "NoneType; for Python values, use gather_object"),
        ("gather", np.float32(1), "float32; pass y = np.array(x), which then holds the result"),
        ("allreduce", np.zeros(1, "S4"), "got |S4"),
        ("allreduce", np.zeros(1, ">M8[s]"), "got >M8[s]"),
        ("allgather", np.zeros((2, 3)).T, "x = x.clone()"),
    ],
)
def test_advice_is_given_only_where_it_helps(kind, x, ending):
    assert str(checks.array_problem(kind, x, "sum")).endswith(ending)


def test_gpu_arrays_have_keys_of_their_own_and_need_c_order_for_a_chunk(monkeypatch):
    def keys():
        return [
            checks.key(0, "gather", GAPS, "", 0, name, None, thread)
            for name in ALGORITHM_NAMES
            for thread in range(70)
        ]

    on_host = keys()
    assert checks.chunk_problem("reduce_scatter", GAPS) is None
    monkeypatch.setattr(checks, "namespace", lambda x: "cupy")
    assert not set(on_host) & set(keys())
    assert list(map(checks.without_device, keys() + on_host)) == 2 * on_host
    assert checks.describe("mean", FIXED, "", "int8", 1).endswith("on a GPU int8 (call 1)")
    assert "with strides (32, 16)" in str(checks.chunk_problem("reduce_scatter", GAPS))
    assert checks.chunk_problem("allreduce", GAPS) is None
    for x in (GAPS[0], GAPS.copy()):
        assert checks.chunk_problem("reduce_scatter", x) is None
