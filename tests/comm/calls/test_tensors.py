"""Every call takes every library, memory format and dtype, and returns the caller's kind of array."""

import copy
import itertools

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.calls import operands
from hpcai.comm.checking import checks
from hpcai.common.xp import bfloat16, to_host
from hpcai.errors import RankMismatch, UsageError
from hpcai.ops import foreign, native
from tests.support import command, device
from tests.support.call_counts import warm_calls
from tests.support.collectives import in_place
from tests.support.comm.tensors import CALLS, IN_PLACE, READING, WITH_OUT

LIBRARIES = ("torch", "jax", "cupy")
DTYPES = ("f4", "f2", bfloat16, "?", "c8", "i1", "u2", "i4")

FORMATS = {
    "contiguous": lambda x, move: move(x),
    "transposed": lambda x, move: move(x.reshape(2, -1).T).T,
    "channels_last": lambda x, move: move(x.transpose(0, 2, 3, 1)).swapaxes(2, 3).swapaxes(1, 2),
    "strided": lambda x, move: move(x.repeat(2, 1))[:, ::2],
    "column": lambda x, move: move(x[:, :, 0, 0])[:, 1],
    "empty": lambda x, move: move(x[:, :0]),
}


@pytest.fixture(
    params=["numpy", *(pytest.param(name, marks=pytest.mark.slow) for name in LIBRARIES)]
)
def move(request):
    """A function that copies a numpy array to a library."""
    if request.param == "cupy":
        xp = device.library("cupy")
        return lambda x: xp.asarray(x.copy())
    pytest.importorskip(request.param)
    return lambda x: foreign.in_library(x.copy(), request.param)


def plain(x):
    return to_host(operands.readable("a test", x)).copy()


def is_same(x, expected):
    return plain(x).dtype == expected.dtype and np.array_equal(plain(x), expected)


@pytest.mark.parametrize(
    "per_node, dtypes",
    [
        pytest.param("2", ["f4"], id="f32"),
        pytest.param("1", [bfloat16], id="bf16 on two nodes"),
        pytest.param("2", DTYPES, id="all", marks=pytest.mark.slow),
        pytest.param("1", DTYPES, id="all on two nodes", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("form", FORMATS)
def test_calls_agree_with_those_on_contiguous_numpy_arrays(
    monkeypatch, move, form, per_node, dtypes
):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)

    def program(comm):
        values = np.random.default_rng(comm.rank).integers(0, 5, (2, 3, 4, 5))
        wrong = []
        calls = [
            *((*item, 0) for item in CALLS.items()),
            *((*item, 1) for item in WITH_OUT.items()),
        ]
        for dtype, (name, call, has_out) in itertools.product(dtypes, calls):
            x, out = (FORMATS[form](v.astype(dtype), move) for v in (values, values + 1))
            before = plain(x)
            if has_out and foreign.is_jax(x):
                continue
            if not has_out and checks.chunk_problem(name, x):
                x = x.flatten()  # as the error advises
            try:
                if has_out:
                    expected = call(comm, plain(x), out=plain(out))
                    got = call(comm, x, out=out)
                    assert got is out
                else:
                    expected = call(comm, plain(x))
                    got = call(comm, x)
                    assert got is x or name not in IN_PLACE or foreign.is_jax(x)
                assert type(got) is type(x)
                assert is_same(got, expected)
                if has_out or name in READING or foreign.is_jax(x):
                    assert is_same(x, before)
            except (AssertionError, TypeError, ValueError) as error:
                wrong.append(f"{name}{' with out' * has_out}, {x.dtype}: {error}")
        assert not wrong, f"{len(wrong)} wrong, first {wrong[0]}"

    threads.run(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("move", ["numpy", "torch", "jax"], indirect=True)
def test_calls_take_every_dtype(monkeypatch, move):
    test_calls_agree_with_those_on_contiguous_numpy_arrays(monkeypatch, move, "column", "2", DTYPES)


@pytest.mark.parametrize("size", [1, 3])
def test_a_value_without_axes_is_gathered_as_a_number_is(move, size):
    def program(comm):
        x = move(np.array(comm.rank, np.float32))
        ranks = np.arange(size, dtype=np.float32)
        for call in (comm.allgather, comm.allgatherv):
            assert type(call(x)) is type(x)
            assert is_same(call(x), ranks)
            assert list(call(comm.rank)) == list(ranks)
            assert list(call(1.0 * comm.rank, out=np.empty(size))) == list(ranks)
        assert float(x) == comm.rank
        assert float(in_place(comm.allreduce, x)) == ranks.sum()

    threads.run(size, program)


@pytest.mark.slow
def test_changes_of_a_chunk_reach_allgather_or_are_refused():
    torch = pytest.importorskip("torch")

    def program(comm):
        for x in (torch.ones(2, 3), torch.ones(6)[::2], torch.tensor(1.0).reshape(1)):
            comm.reduce_scatter(x).mul_(3)
            assert (in_place(comm.allgather, x) == 6).all()

    threads.run(2, program)
    for x in (torch.ones(2, 3).T, torch.tensor(1.0), np.array(1.0)):
        chunks = threads.run(2, lambda comm, x=x: comm.reduce_scatter(copy.deepcopy(x)))
        assert (chunks[1] == 2).all()
        with pytest.raises((RuntimeError, ValueError), match="inference tensor|read-only"):
            chunks[1] *= 3


@pytest.mark.promise
@pytest.mark.mpi(min_size=2)
@pytest.mark.slow
@pytest.mark.skipif(not native.is_native(), reason="needs the kernels")
def test_a_repeated_call_on_tensors_goes_the_way_of_numpy_arrays(comm):
    torch = pytest.importorskip("torch")
    size = comm.size
    reducer = {np.ndarray: hpcai.GradientReducer(comm), torch.Tensor: hpcai.GradientReducer(comm)}
    calls = {
        "allreduce": lambda x, out: in_place(comm.allreduce, x),
        "allreduce with out": lambda x, out: comm.allreduce(x, out=out),
        "broadcast": lambda x, out: comm.broadcast(x),
        "allgather": lambda x, out: comm.allgather(x[0], out),
        "reduce_scatter": lambda x, out: comm.reduce_scatter(x.reshape(-1)),
        "reduce_scatter with out": lambda x, out: comm.reduce_scatter(x, out=out[0]),
        "alltoall": lambda x, out: comm.alltoall(x, out),
        "reduce": lambda x, out: comm.reduce(x, out=out),
        "gather": lambda x, out: comm.gather(x[0], out=out),
        "scatter": lambda x, out: comm.scatter(x, out=out[0]),
        "alltoallv": lambda x, out: comm.alltoallv(x, [1] * size, out=out),
        "mean": lambda x, out: reducer[type(x)].mean([*x, *out]),
    }
    extra = {}
    for name, call in calls.items():
        arrays = [np.full((size, 8), comm.rank, np.float32) for _ in range(2)]
        tensors = [torch.tensor(x) for x in arrays]
        extra[name] = warm_calls(call, *tensors) - warm_calls(call, *arrays)
        if name != "reduce_scatter":  # which leaves the rest undefined
            assert all(map(is_same, tensors, arrays)), name
    assert {name: count for name, count in extra.items() if count > 10} == {}


@pytest.mark.slow
@pytest.mark.parametrize("per_node", ["1", "2"])
def test_a_repeated_call_reads_its_tensor_anew(monkeypatch, per_node):
    torch = pytest.importorskip("torch")
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)

    def program(comm):
        x = torch.ones(4)
        for length in (4, 4, 50_000, 4):
            assert in_place(comm.allreduce, x.resize_(length).fill_(1)).tolist() == [2] * length
        hpcai.GradientReducer(comm).mean([x])
        x.untyped_storage().resize_(64)  # which `Tensor.numpy` would forbid
        with pytest.raises(RankMismatch, match=r"float32\[4\].*float32\[2, 2\]"):
            comm.allreduce(x.view(2, 2) if comm.rank else x)
        for refused in (torch._neg_view(x), torch.nn.Parameter(x)):
            with pytest.raises(TypeError, match="negation|requires a gradient"):
                comm.allreduce(refused)
        with torch.no_grad():
            comm.allreduce(torch.nn.Parameter(x)[::2])
        assert x.tolist() == [4, 2, 4, 2]
        x.untyped_storage().resize_(0)
        with pytest.raises(TypeError, match="storage"):
            comm.allreduce(x)

    threads.run(2, program)


def test_a_strided_receive_is_written_once():
    comm = threads.alone()
    grid = np.zeros((3, 2))
    comm.send(np.ones(3), 0)
    request = comm.receive(grid[:, 0], 0)
    assert request.done()
    grid += 1
    request.wait()
    assert grid.tolist() == [[2, 1]] * 3


@pytest.mark.slow
def test_an_adopted_tensor_is_symmetric():
    torch = pytest.importorskip("torch")

    def program(comm):
        x = comm.adopt(torch.ones(3) * comm.rank)
        comm.barrier()
        if comm.shares_memory:
            assert comm.addresses(x)[comm.rank] == x.data_ptr()
            assert torch.stack(comm.parts(x)).tolist() == [[0] * 3, [1] * 3]

    threads.run(2, program)


@pytest.mark.slow
def test_backward_through_a_collective_raises_but_a_metric_works():
    torch = pytest.importorskip("torch")
    x = torch.ones(2, 3, requires_grad=True)
    calls = [call for name, call in READING.items() if name not in ("adopt", "scatter")]
    calls += [lambda comm, x: comm.allgather(x.sum()), lambda comm, x: comm.scatter(x)]
    for call in calls:
        result, _ = threads.run(2, call, 2 * x)
        detached, _ = threads.run(2, call, 2 * x.detach())
        result /= 2
        assert result.tolist() == (detached / 2).tolist()
        with pytest.raises(UsageError, match="not differentiable"):
            result.sum().backward()
        assert not threads.run(2, torch.no_grad()(call), 2 * x)[0].requires_grad
    assert not threads.alone().allgatherv(x).requires_grad  # a parameter


@pytest.mark.slow
def test_a_second_array_is_refused_for_a_tensor_that_requires_a_gradient():
    torch = pytest.importorskip("torch")
    x = torch.ones(2, 3, requires_grad=True)
    for name, call in WITH_OUT.items():

        def program(comm, call=call):
            call(comm, x, out=torch.ones(2, 3))

        threads.run(2, torch.no_grad()(program))
        if name == "isend":  # a pipeline sends its activations, and calls backward itself
            threads.run(2, program)
            continue
        with pytest.raises(TypeError, match=r"pass x.detach\(\)"):
            threads.run(2, program)


@pytest.mark.slow
def test_the_advice_for_a_tensor_that_cannot_be_written_keeps_the_result():
    torch = pytest.importorskip("torch")

    def program(comm):
        for x in (
            np.broadcast_to(np.ones(3), 3),
            torch.ones(1).expand(3),
            torch.ones(3).to_sparse(),
            torch.ones(3, dtype=torch.complex64).conj(),
            torch.full((3,), -1j).conj().imag,
        ):
            with pytest.raises((TypeError, ValueError), match="x = ") as raised:
                comm.allreduce(x)
            methods = [word for word in str(raised.value).split() if word.startswith("x.")]
            advice = methods[-1 if torch.is_tensor(x) else 0].rstrip(",")
            assert in_place(comm.allreduce, eval(advice)).tolist() == [2] * 3

    threads.run(2, program)


@pytest.mark.slow
@command.needs_mpirun
@pytest.mark.parametrize("library", ["torch", "jax"])
def test_calls_in_compiled_functions(library):
    pytest.importorskip(library)
    code, _, errors = command.run(2, library, program=("-m", "tests.comm.calls.compiled"))
    assert code == 0, errors
