"""GradientReducer: the means of pytrees, the errors on all ranks, and the state on other ranks."""

import collections
import gc
import json
import pickle

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.common import pytrees
from hpcai.common.xp import bfloat16, to_host
from hpcai.compress import cast
from hpcai.compress.codec import Codec
from hpcai.errors import CheckpointError, UsageError
from hpcai.ops import native
from hpcai.reduce.engine import gradient_means
from hpcai.reduce.gradients import GradientReducer
from tests.support import device
from tests.support.nodes import on_nodes
from tests.support.ops.foreign import WithDlpack, writable_dlpack

pytestmark = pytest.mark.filterwarnings("ignore:.*sends more bytes")

Pair = collections.namedtuple("Pair", "first second")
CODECS = ["bf16", "int8", "sign", "int8sum", "dynamiq", "topk:0.1", "randomk:0.1", "powersgd:2"]


@pytest.fixture(params=["kernels", "python"])
def either_path(request, monkeypatch):
    if request.param == "python":
        for module in ("gradient_pytree", "gradient_arrays"):
            monkeypatch.setattr(
                f"hpcai.reduce.engine.{module}.native",
                collections.namedtuple("Absent", "kernels")(lambda: None),
            )


def mixed(rank, step=0):
    """Return a pytree with every kind of numpy leaf.

    Odd ranks and steps have other orders of keys and of elements.
    """
    rng = np.random.default_rng([rank, step])
    is_odd = (rank + step) % 2
    long = gradient_means.MAX_PACKED_ELEMENTS // 2 + 1

    def draw(shape, dtype=np.float32):
        return np.array(rng.normal(size=shape), dtype, order="F" if is_odd else "C")

    members = {
        "matrix": draw((5, 3)),
        "same shape": draw((5, 3)),
        "halves": Pair(draw(7, np.float16), draw((2, 2), bfloat16)),
        3: [draw((), np.float64), None, draw((0, 4)), {}],
        "strided": draw(12, np.float64)[::-2],
        "long": (draw((2, long)), draw((2, long), np.float16), draw((2, long), np.float64)),
    }
    return dict(reversed(members.items())) if is_odd else members


def model(rank, step):
    rng = np.random.default_rng([rank, step])
    return {
        "w": rng.standard_normal((300, 170), np.float32),
        "b": [rng.standard_normal(n, np.float32) for n in (5, 9000)],
    }


def flat(pytree):
    leaves = sorted((str(path), leaf) for path, leaf in pytrees.leaves(pytree) if leaf is not None)
    return np.concatenate(
        [np.asarray(device.off(leaf), np.float64).reshape(-1) for _, leaf in leaves]
    )


def true_sum(ranks, steps):
    return sum(flat(model(rank, step)) for rank in range(ranks) for step in steps) / ranks


def errors_of(ranks, program):
    """Return the one text of the UsageError that all ranks raise."""

    def caught(comm):
        with pytest.raises(UsageError) as error:
            program(comm)
        comm.barrier()
        return str(error.value)

    (text,) = set(threads.run(ranks, caught))
    assert "\n" not in text
    return text


@pytest.mark.each_value
@pytest.mark.parametrize("weights", [None, (3, 0.5, 70_000), (0, 2, 1)])
@pytest.mark.parametrize("hosts", ["aaa", "aab"])
def test_leaves_of_any_type_and_strides_meet_by_name_and_change_in_place(
    either_path, hosts, weights
):
    def program(comm):
        reducer = GradientReducer(comm)
        steps = [mixed(comm.rank, step) for step in range(2)]
        for grads in steps:
            assert reducer.mean(grads, weight=weights and weights[comm.rank]) is grads
        return steps

    results = on_nodes(hosts, program)
    for step in range(2):
        inputs = [dict(pytrees.leaves(mixed(rank, step))) for rank in range(3)]
        for path, leaf in pytrees.leaves(results[0][step]):
            if leaf is not None:
                expected = np.average(
                    [leaves[path].astype(np.float64) for leaves in inputs], 0, weights or (1, 1, 1)
                )
                tolerance = {2: 1e-2, 4: 1e-6, 8: 1e-14}[leaf.itemsize]
                np.testing.assert_allclose(
                    leaf.astype(np.float64), expected, rtol=tolerance, atol=tolerance
                )
        assert all(np.array_equal(flat(result[step]), flat(results[0][step])) for result in results)


def for_a_list(rank):
    """Return arrays that a node sums as a list: plain, strided, tied, and parts of a long one."""
    rng = np.random.default_rng(rank)
    lengths = (9001, 65_536, 40_003, 20_000, 3, 200_000)
    grads = [rng.standard_normal(n, np.float32) for n in lengths]
    grads += [rng.standard_normal((200, 101), np.float32).T, rng.standard_normal(5)]
    if rank % 2:
        grads[3] = np.repeat(grads[3], 2)[::2]
    return grads


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize("are_tied", [False, True])
@pytest.mark.parametrize("weight", [None, 0.3])
@pytest.mark.parametrize("ranks, per_domain", [(2, 2), (3, 3), (5, 5), (6, 2)])
def test_a_list_gets_the_bits_of_packed_arrays(ranks, per_domain, weight, are_tied, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", str(per_domain))
    monkeypatch.setattr(gradient_means, "MAX_PACKED_ON_NODE", 9000)
    monkeypatch.setattr(gradient_means, "MIN_LIST_ELEMENTS", 0)

    def program(comm):
        grads = for_a_list(comm.rank)
        if are_tied:
            grads += [grads[0], grads[5][100:30_000]]
        reducer = GradientReducer(comm)
        reducer.mean(grads, weight=weight and weight * comm.rank)
        (group,) = reducer._engine.groups.values()
        return [x.tobytes() for x in grads], sum(buffer.size for buffer in group._buffers)

    listed = threads.run(ranks, program)
    monkeypatch.setattr(gradient_means, "MIN_LIST_ELEMENTS", 1 << 30)
    packed = threads.run(ranks, program)
    assert all(means == packed[0][0] for means, _ in listed)
    assert listed[0][1] == 3 + 5 < packed[0][1]


@writable_dlpack
def test_an_array_a_generator_and_another_librarys_array():
    def program(comm):
        arrays = [np.full(2, comm.rank + 1.0) for _ in range(3)]
        assert GradientReducer(comm).mean(arrays[0]) is arrays[0]
        assert GradientReducer(comm).mean(x for x in (arrays[1], None))[0] is arrays[1]
        GradientReducer(comm).mean([WithDlpack(arrays[2])])
        return flat(arrays).tolist()

    assert threads.run(2, program) == [[1.5] * 6] * 2


@pytest.mark.parametrize("compress", ["none", "int8"])
def test_a_rank_without_samples_may_have_nan_and_an_array_may_occur_twice(compress):
    def program(comm):
        short, long = (np.full(n, 2.0 if comm.rank else np.nan, np.float32) for n in (3, 70_000))
        GradientReducer(comm, compress).mean([short, long, short, long], weight=5 * comm.rank)
        return flat([short, long])

    np.testing.assert_allclose(threads.run(2, program), 2.0, rtol=1e-6)


@pytest.mark.parametrize("library", ["numpy", pytest.param("cupy", marks=pytest.mark.slow)])
@pytest.mark.parametrize("n", [4, 70_000])
def test_views_must_overlap_alike_on_all_ranks_in_each_step(library, n):
    xp = device.library(library)
    apart, evens, odds = slice(n, 2 * n), slice(0, 2 * n, 2), slice(1, 2 * n, 2)
    first, shifted, backward = slice(n), slice(1, n + 1), slice(n, 0, -1)
    steps = [  # the views of rank 0, those of rank 1, and whether the means fit into them
        ((first, apart), (evens, odds), True),
        ((first, apart), (first, shifted), False),
        ((first, apart), (first, apart), True),
        ((first, backward), (first, apart), False),
        ((first, shifted), (first, shifted), True),
        ((first, shifted), (shifted, first), False),
        ((first, shifted), (first, apart), False),
        ((first, apart), (first, apart), True),
    ]
    values = np.arange(2.0 * n)

    def program(comm):
        reducer, x = GradientReducer(comm), xp.empty(2 * n)
        for *views, fits in steps:
            x[:] = xp.asarray(values + comm.rank)
            grads = [x[where] for where in views[comm.rank]]
            if not fits:
                with pytest.raises(UsageError, match=r"grads\[0\] and grads\[1\]: .*share memory"):
                    reducer.mean(grads)
                continue
            for mean, a, b in zip(reducer.mean(grads), *views, strict=True):
                assert np.array_equal(to_host(mean), (values[a] + values[b] + 1) / 2)

    threads.run(2, program)


def test_a_codec_may_return_a_view_of_its_argument():
    codec = Codec("view", lambda x, state: ((x[:],), state), lambda payload, n: payload[0])

    def program(comm):
        return GradientReducer(comm, codec).mean(np.full(5000, comm.rank + 1.0))

    np.testing.assert_allclose(threads.run(3, program), 2, rtol=1e-6)


def test_400_arrays_take_one_collective_and_no_python_for_each(monkeypatch):
    def program(comm):
        grads = {
            f"layer{i}": {"w": np.ones((4, 4), np.float32), "b": np.ones(4, np.float32)}
            for i in range(200)
        }
        reducer = GradientReducer(comm)
        reducer.mean(grads)
        comm.barrier()
        if native.is_native():
            monkeypatch.setattr("hpcai.reduce.engine.gradient_pytree.named_leaves", None)
            monkeypatch.setattr("hpcai.reduce.engine.gradient_arrays.assign", None)
        before = comm.calls
        reducer.mean(dict(reversed(grads.items())), weight=comm.rank + 1)
        return comm.calls - before

    assert threads.run(2, program) == [1, 1]


def good():
    return {
        "a": np.ones((2, 3), np.float32),
        "b": [np.ones(3, np.float32), np.ones(3, np.float32)],
        "c": None,
    }


def read_only(x):
    x.flags.writeable = False
    return x


MISTAKES = {
    "shape": (lambda g: g | {"a": g["a"].reshape(3, 2)}, "f32[3, 2]"),
    "dtype": (lambda g: g | {"a": g["a"].astype(np.float64)}, "f64[2, 3]"),
    "renamed": (lambda g: {"A": g["a"], "b": g["b"], "c": None}, "grads['"),
    "shorter": (lambda g: g | {"b": g["b"][:1]}, "grads['b'][1]"),
    "missing": (lambda g: g | {"a": None}, "zeros"),
    "new": (lambda g: g | {"c": np.ones(1)}, "grads['c']"),
    "twice": (lambda g: g | {"b": [g["b"][0]] * 2}, "same array"),
    "view": (lambda g: g | {"b": [g["b"][0], g["a"][1]]}, "views 12 bytes apart"),
    "integers": (lambda g: g | {"a": np.ones((2, 3), int)}, "int64"),
    "number": (lambda g: g | {"a": np.float32(1)}, "np.array(x)"),
    "read-only": (lambda g: g | {"a": read_only(g["a"])}, "read-only"),
    "broadcast": (
        lambda g: g | {"a": np.lib.stride_tricks.as_strided(g["a"], (2, 3), (0, 4))},
        "broadcast",
    ),
    "key": (lambda g: g | {object(): np.ones(1)}, "keys"),
    "nothing": (lambda g: iter(()), "expected a"),
}


@pytest.mark.parametrize("compress", ["none", pytest.param("int8", marks=pytest.mark.slow)])
@pytest.mark.parametrize("good_calls", [0, 1])
@pytest.mark.parametrize("mistake", MISTAKES)
def test_one_ranks_other_nest_is_one_error_on_all_and_changes_nothing(
    mistake, good_calls, compress
):
    change, expected = MISTAKES[mistake]

    def program(comm):
        reducer = GradientReducer(comm, compress, min_elements=0)
        for _ in range(good_calls):
            reducer.mean(good())
        grads = good()
        grads["b"][0] *= comm.rank
        try:
            reducer.mean(change(grads) if comm.rank == 1 else grads)
        finally:
            assert grads["b"][0].tolist() == [comm.rank] * 3
            np.testing.assert_allclose(flat(reducer.mean(good())), 1, rtol=1e-6)

    text = errors_of(3, program)
    assert expected in text
    assert "rank 1" in text


@pytest.mark.parametrize("compress", ["none", "int8"])
@pytest.mark.parametrize("weights", [(0, 0), (1, -1), (1, float("nan")), (1, "2"), (1, np.ones(2))])
def test_wrong_weights(compress, weights):
    assert "weight: expected" in errors_of(
        2, lambda comm: GradientReducer(comm, compress).mean(good(), weights[comm.rank])
    )


@pytest.mark.parametrize("compress", ["none", "int8"])
def test_ranks_that_passed_a_weight_are_named(compress):
    weights = (1, None, 0)
    assert "only ranks 0, 2 passed it" in errors_of(
        3, lambda comm: GradientReducer(comm, compress).mean(good(), weights[comm.rank])
    )


def test_wrong_settings():
    assert "compress: expected the same" in errors_of(
        2, lambda comm: GradientReducer(comm, ["int8", "fp8"][comm.rank]).mean(good())
    )
    assert errors_of(1, lambda comm: GradientReducer(comm, "int9")).startswith(
        "compress: expected one of"
    )
    for wrong in ({"warmup_steps": -1}, {"seed": True}, {"min_elements": 1.0}, {"compress": 8}):
        with pytest.raises(UsageError, match=f"{min(wrong)}: expected"):
            GradientReducer(threads.alone(), **wrong)
    assert "compress=" in errors_of(1, lambda comm: GradientReducer("int8"))
    stateful = Codec(
        "stateful",
        lambda x, state: ((x,), state),
        lambda payload, n: payload[0],
        init=np.zeros_like,
    )
    assert "state of stateful" in errors_of(
        2, lambda comm: GradientReducer(comm, stateful, min_elements=0).mean(good())
    )


def run_steps(hosts, compress, steps, saved=None, **settings):
    """Return the sum of the means, what is owed after them, and each rank's saved state."""

    def program(comm):
        reducer = GradientReducer(comm, compress, bucket_bytes=100_000, **settings)
        if saved is not None:
            read = []
            meta = json.loads(json.dumps(saved[0].meta))
            reducer.restore(
                reducer.read(
                    meta, saved[0].shared, lambda rank: read.append(rank) or saved[rank].own
                )
            )
            assert len(read) <= -(-len(saved) // comm.size)
        delivered = sum(flat(reducer.mean(model(comm.rank, step))) for step in steps)
        return delivered, flat(reducer.owed(like=model(0, 0))), reducer.save()

    delivered, owed, states = zip(*on_nodes(hosts, program), strict=True)
    assert all(np.array_equal(other, delivered[0]) for other in delivered)
    assert all(state.meta == states[0].meta for state in states)
    return delivered[0], owed[0], states


@pytest.mark.each_value
@pytest.mark.parametrize("hosts", ["aa", "aaa", pytest.param("aabbcc", marks=pytest.mark.slow)])
@pytest.mark.parametrize("compress", CODECS)
def test_the_same_ranks_resume_bit_for_bit_and_nothing_is_lost(compress, hosts):
    first, _, saved = run_steps(hosts, compress, range(2), warmup_steps=1)
    _, _, saved_again = run_steps(hosts, compress, (), saved, warmup_steps=1)
    second, owed, _ = run_steps(hosts, compress, [2], saved_again, warmup_steps=1)
    undisturbed, undisturbed_owed, _ = run_steps(hosts, compress, range(3), warmup_steps=1)
    assert np.array_equal(first + second, undisturbed)
    assert np.array_equal(owed, undisturbed_owed)
    assert np.abs(owed).max() > 1e-3
    np.testing.assert_allclose(undisturbed + owed, true_sum(len(hosts), range(3)), atol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_what_is_owed_survives_other_ranks_and_codecs(seed):
    rng = np.random.default_rng(seed)
    saved = None
    difference = 0
    for stage in range(6):
        hosts = rng.choice(["a", "aa", "aaa", "aabb", "abab", "aabbcc", "aab"])
        compress = str(rng.choice(["int8", "int8", "sign", "powersgd:2", "none"]))
        steps = range(2 * stage, 2 * stage + rng.integers(3))
        delivered, owed, saved = run_steps(str(hosts), compress, steps, saved)
        difference = difference + true_sum(len(hosts), steps) - delivered
        np.testing.assert_allclose(owed, difference, atol=1e-4)


def test_weighted_means_lose_nothing_under_compression():
    def program(comm):
        reducer = GradientReducer(comm, "int4")
        return sum(
            flat(reducer.mean(model(comm.rank, step), weight=comm.rank + step)) for step in range(3)
        ) + flat(reducer.owed())

    expected = sum(
        np.average([flat(model(rank, step)) for rank in range(3)], 0, np.arange(3) + step)
        for step in range(3)
    )
    np.testing.assert_allclose(threads.run(3, program)[0], expected, atol=2e-5)


@pytest.mark.parametrize("compress, spoiled", [("int8", 256), ("powersgd:2", 1)])
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_step_that_is_not_finite_shows_in_the_mean_and_leaves_the_state(compress, spoiled, value):
    def program(comm, overflows):
        reducer = GradientReducer(comm, compress)
        reducer.mean(model(comm.rank, 0))
        if overflows:
            grads = model(comm.rank, 5)
            grads["w"][0, 0] = value if comm.rank == 1 else 0
            assert np.count_nonzero(~np.isfinite(flat(reducer.mean(grads)))) == spoiled
        return flat(reducer.mean(model(comm.rank, 1)))

    assert np.array_equal(
        threads.run(3, lambda comm: program(comm, True)),
        threads.run(3, lambda comm: program(comm, False)),
    )


@pytest.mark.parametrize("compress", [cast.fp16(), "powersgd:1"], ids=["fp16", "powersgd"])
def test_a_codecs_own_overflow_does_not_last(compress, monkeypatch):
    warnings = []
    monkeypatch.setattr("hpcai.common.log.warn", warnings.append)

    def program(comm):
        reducer = GradientReducer(comm, compress)
        overflowed = not np.isfinite(reducer.mean(np.full((100, 100), 3e38, np.float32))).all()
        return overflowed, np.isfinite(reducer.mean(np.ones((100, 100), np.float32))).all()

    for overflowed, is_finite_later in threads.run(2, program):
        assert overflowed
        assert is_finite_later
    (warning,) = warnings
    assert "residuals were dropped" in warning


def test_recovery_returns_to_what_the_survivors_remember():
    def program(comm):
        reducer = GradientReducer(comm, "int8")
        reducer.mean(model(comm.rank, 0))
        before = flat(reducer.owed())
        reducer.remember()
        reducer.mean(model(comm.rank, 1))
        half = comm.split(comm.rank // 2)  # each half takes the other for failed
        for _ in range(2):
            reducer.recover(half)
            delivered = flat(reducer.mean(model(half.rank, 1)))
        return before, delivered + flat(reducer.owed()) - true_sum(2, [1])

    results = threads.run(4, program)
    np.testing.assert_allclose(results[0][1] + results[2][1], results[0][0], atol=1e-5)


def mean_in_parts(reducer, parts, weight=None):
    for part in parts:
        reducer.start(part, weight)
    return reducer.wait()


@pytest.mark.each_value
@pytest.mark.parametrize("hosts", ["aa", "ab", "aabb"])
@pytest.mark.parametrize("compress", [None, "int8", "topk:0.1", "powersgd:2"])
def test_started_parts_equal_reducers_of_their_own_through_a_nan_and_a_resume(compress, hosts):
    def parts(rank, step):
        both = [model(rank, step), model(rank, step + 9)]
        if step == rank == 1:
            both[0]["w"][0, 0] = np.nan
        return both

    def program(comm):
        reducer, *singles = (GradientReducer(comm, compress) for _ in range(3))
        for step in range(3):
            reducer.load_state_dict(reducer.state_dict())
            means = mean_in_parts(reducer, parts(comm.rank, step), comm.rank + 1)
            for single, part, mean in zip(singles, parts(comm.rank, step), means, strict=True):
                np.testing.assert_array_equal(flat(mean), flat(single.mean(part, comm.rank + 1)))
        assert np.array_equal(flat(reducer.owed()), flat([single.owed() for single in singles]))

    on_nodes(hosts, program)


def test_mistakes_with_started_parts():
    def invalid_part(comm):
        mean_in_parts(GradientReducer(comm), [good(), "text" if comm.rank else good(), good()])

    def both_ways(comm):
        reducer = GradientReducer(comm)
        mean_in_parts(reducer, [good()])
        reducer.mean(good())

    def early_state(comm):
        reducer = GradientReducer(comm)
        reducer.start(good())
        try:
            reducer.state_dict()
        finally:
            reducer.wait()

    assert "rank 1: grads[1]" in errors_of(2, invalid_part)
    assert "either mean() or start()" in errors_of(2, both_ways)
    assert "call wait first" in errors_of(2, early_state)


def test_auto_is_exact_on_one_node_and_keeps_its_choice_for_several(monkeypatch):
    assert run_steps("ab", "auto", [0])[2][0].meta["choice"] in ("none", "bf16", "fp8")
    monkeypatch.setattr("hpcai.reduce.advice.fastest_format", lambda *arguments: "fp8")
    first, _, saved = run_steps("ab", "auto", [0])
    assert np.array_equal(first, run_steps("ab", "fp8", [0])[0])

    monkeypatch.setattr("hpcai.reduce.advice.fastest_format", None)
    second, _, saved = run_steps("aa", "auto", [1], saved)
    np.testing.assert_allclose(first + second, true_sum(2, [0, 1]), atol=1e-6)
    assert np.array_equal(run_steps("abc", "auto", [2], saved)[0], run_steps("abc", "fp8", [2])[0])


@pytest.mark.slow
@pytest.mark.parametrize("compress", ["none", "int8"])
def test_the_work_of_a_gpu_does_not_grow_with_the_arrays(compress):
    cupy = device.library("cupy")

    def count_calls(comm, arrays):
        gc.collect()  # the release of earlier arrays and events would count too
        grads = [cupy.ones(150 * 256 // arrays, np.float32) for _ in range(arrays)]
        reducer = GradientReducer(comm, compress)
        reducer.mean(grads)
        with device.calls() as calls:
            reducer.mean(grads)
        return [call.kind for call in calls]

    (many,), (few,) = (threads.run(1, count_calls, arrays) for arrays in (150, 10))
    of_pools = ("poll", "allocation")  # their number depends on what earlier tests have left
    assert [kind for kind in many if kind not in of_pools] == [
        kind for kind in few if kind not in of_pools
    ]
    assert len(many) < 2 * len(few)


def test_state_dict():
    def program(comm):
        reducer = GradientReducer(comm, "int8")
        other = GradientReducer(comm, "int8")
        reducer.mean(model(comm.rank, 0))
        state = pickle.loads(pickle.dumps(reducer.state_dict()))
        other.load_state_dict(state)
        with pytest.raises(
            UsageError, match=r"grads\['w'\]: expected \[300, 170\].*got \[170, 300\]"
        ):
            other.mean(model(0, 0) | {"w": np.ones((170, 300), np.float32)})
        assert np.array_equal(
            flat(other.mean(model(comm.rank, 1))), flat(reducer.mean(model(comm.rank, 1)))
        )
        damaged = [
            {},
            state | {"rank": 1 - comm.rank},
            state | {"meta": {"format": 1}},
            state | {"own": state["own"] | {"values": state["own"]["values"][1:]}},
        ]
        for wrong in damaged:
            with pytest.raises(CheckpointError, match="expected"):
                other.load_state_dict(wrong)

    threads.run(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("compress", ["none", "int8"])
def test_gpu_arrays_get_the_bits_of_the_cpu(compress):
    cupy = device.library("cupy")

    def program(comm, on_gpu):
        reducer = GradientReducer(comm, compress)
        for step in range(2):
            grads = model(comm.rank, step) | {
                "long": np.full((2, 40_000), comm.rank, np.float16),
                "host": np.full(2, comm.rank + 1.0),
            }
            if on_gpu:
                grads |= {name: cupy.asarray(grads[name]) for name in ("w", "long")}
                grads["b"] = [cupy.asarray(x) for x in grads["b"]]
            reducer.mean(
                grads | {"w": grads["w"].T, "b": [WithDlpack(x) for x in grads["b"]]},
                weight=1 + 2 * comm.rank,
            )
            reducer.load_state_dict(reducer.state_dict())
        return flat(grads)

    assert np.array_equal(
        threads.run(2, lambda comm: program(comm, True)),
        threads.run(2, lambda comm: program(comm, False)),
    )


@pytest.mark.mpi
def test_the_default_communicator_is_the_jobs(comm):
    grads = np.full(3, comm.rank, np.float64)
    assert hpcai.GradientReducer().mean(grads).tolist() == [(comm.size - 1) / 2] * 3


@pytest.mark.mpi
def test_the_benchmark_agrees_with_mpi4py(comm):
    from bench.core import gradient_reducer

    # which compares the results
    for call in gradient_reducer.sides(comm, count=6, elements=5).values():
        call()


@pytest.mark.parametrize("compress", ["none", "int8"])
@pytest.mark.parametrize("dtype", [np.float16, bfloat16])
def test_half_gradients_without_axes_or_elements(dtype, compress):
    def program(comm):
        grads = [np.full(shape, 2 * comm.rank + 1, dtype) for shape in [(), (0,), (2, 0), (1, 2)]]
        means = GradientReducer(comm, compress).mean(grads)
        return [mean.tolist() for mean in means]

    assert threads.run(2, program) == [[2, [], [[], []], [[2, 2]]]] * 2


def test_weights_from_1e_minus_15_to_1e15_are_valid():
    reducer = GradientReducer(threads.alone())
    for valid, invalid in [(1e-15, 0.9e-15), (1e15, 1.1e15)]:
        assert reducer.mean(np.float32([2]), valid) == 2
        with pytest.raises(UsageError, match="weight: expected"):
            reducer.mean(np.float32([2]), invalid)


@pytest.mark.parametrize(
    "change, text",
    [
        (lambda x, y: [x, x, y[1:]], r"expected f32\[70000\], as in .* got f32\[69999\];"),
        (lambda x, y: [x], r"grads\[1\]: expected an array, .* got nothing"),
        (lambda x, y: [x, x, y, y], r"grads\[3\]: expected nothing, .* got a value"),
        (lambda x, y: [x, x, read_only(y)], "read-only"),
        (lambda x, y: [x, x, "text"], "got str: pass arrays in dicts"),
    ],
)
def test_long_arrays_are_checked_in_each_call(change, text):
    x, y = np.ones((2, 70_000), np.float32)
    reducer = GradientReducer(threads.alone())
    reducer.mean([x, x, y])
    with pytest.raises(UsageError, match=text):
        reducer.mean(change(x, y))


def test_an_array_that_occurs_twice_gets_an_old_residual_once():
    x = np.float32([1025])
    before = GradientReducer(threads.alone(), "bf16", min_elements=0)
    assert before.mean([x, x]) == [1024, 1024]
    reducer = GradientReducer(threads.alone())
    reducer.load_state_dict(before.state_dict())
    with pytest.raises(UsageError, match="pass like="):
        reducer.owed()
    with pytest.raises(UsageError, match="the shape in the reducer's restored state"):
        reducer.owed(like=[x])
    assert reducer.mean([x, x[:]]) == [1025, 1025]


def test_an_empty_state_fits_any_rank():
    reducer = GradientReducer(threads.alone(), "int8")
    reducer.load_state_dict(reducer.state_dict() | {"rank": 5})
    assert repr(reducer).endswith(", compress='int8')")


@pytest.mark.parametrize("n, mean", [(4080, 1025), (4081, 1024)])
def test_by_default_4096_padded_elements_are_compressed_from_the_first_step(n, mean):
    assert GradientReducer(threads.alone(), "bf16").mean(np.full(n, 1025.0))[0] == mean


@pytest.mark.slow
def test_started_parts_may_be_another_librarys_gpu_arrays():
    cupy = device.library("cupy")

    def program(comm):
        x = cupy.full(2, comm.rank, np.float32)
        mean_in_parts(GradientReducer(comm), [WithDlpack(x)])
        return x.tolist()

    assert threads.run(2, program) == [[0.5, 0.5]] * 2
