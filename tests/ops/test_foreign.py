"""Arrays of other libraries in collectives, messages and reducers: in place, and in the order of
their own streams.
"""

import json
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.common.xp import bfloat16, namespace, to_host
from hpcai.errors import RankMismatch, UsageError
from hpcai.ops import foreign
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.policy import by_parts, policy
from tests.support import device, torch_cuda
from tests.support.collectives import in_place
from tests.support.command import needs_mpirun, run
from tests.support.ops.foreign import WithDlpack


class WithInterface:
    """As an array of Numba: it names its stream."""

    def __init__(self, memory, stream=None, read_only=False):
        self.memory = memory
        address = memory.data.ptr, read_only
        self.__cuda_array_interface__ = memory.__cuda_array_interface__ | {
            "stream": stream and stream.ptr,
            "data": address,
        }


KINDS = {
    "host": ("numpy", WithDlpack),
    "DLPack": ("cupy", WithDlpack),
    "interface": ("cupy", WithInterface),
}


@pytest.fixture(params=KINDS)
def make(request):
    name, wrap = KINDS[request.param]
    xp = device.library(name)
    if xp is np and np.lib.NumpyVersion(np.__version__) < "2.2.0":
        pytest.skip("this numpy makes read-only views of DLPack")
    return lambda values: wrap(xp.array(values))


def values_of(rank):
    return np.arange(8, dtype=np.float32).reshape(2, 4) + 10 * rank


CALLS = {
    "allreduce": lambda comm, x: in_place(comm.allreduce, x, "mean"),
    "by a ring": lambda comm, x: in_place(comm.allreduce, x, algorithm="ring"),
    "iallreduce": lambda comm, x: comm.iallreduce(x).wait(),
    "two halves": lambda comm, x: (comm.reduce_scatter(x), in_place(comm.allgather, x))[1],
    "broadcast": lambda comm, x: comm.broadcast(x, 1),
    "alltoall": lambda comm, x: in_place(comm.alltoall, x),
    "isend": lambda comm, x: comm.recv(x, 0) if comm.rank else (comm.isend(x, 1).wait(), x)[1],
    "send": lambda comm, x: (comm.send(x, 1 - comm.rank), comm.recv(x, 1 - comm.rank))[1],
}


@pytest.mark.slow
def test_calls_work_in_place_and_return_the_array(make):
    def program(comm):
        for name, call in CALLS.items():
            x = make(values_of(comm.rank))
            assert call(comm, x) is x, name
            np.testing.assert_array_equal(to_host(x.memory), call(comm, values_of(comm.rank)), name)

    threads.run(2, program)


@pytest.mark.slow
def test_a_change_of_the_chunk_reaches_the_array(make):
    def program(comm):
        x = make(np.ones(4, np.float32))
        chunk = comm.reduce_scatter(x)
        chunk[...] = namespace(chunk).asarray(np.full(2, comm.rank, np.float32))
        return to_host(in_place(comm.allgather, x).memory).tolist()

    assert threads.run(2, program) == [[0, 0, 1, 1]] * 2


REDUCERS = {
    **{
        name: lambda name=name: by_name(name, 2)
        for name in ("none", "int8", "int8sum", "randomk:0.5")
    },
    "without feedback": lambda: by_name("bf16", 2, feedback=False),
    "policy": lambda: policy(by_name("int8", 2), warmup=1),
    "parts": lambda: by_parts(
        [(slice(0, 100), by_name("none", 2)), (slice(100, 600), by_name("sign", 2))]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REDUCERS)
def test_reducers_leave_the_mean_in_the_array(make, name):
    def program(comm):
        reducer = REDUCERS[name]()
        values = np.random.default_rng(comm.rank).standard_normal((2, 600), np.float32)
        state = reducer.init(make(values[0]))
        host_state = reducer.init(values[0])
        for row in values:
            x = make(row)
            mean, _, state = reducer.reduce(x, comm, state)
            expected, _, host_state = reducer.reduce(row.copy(), comm, host_state)
            assert mean is x
            np.testing.assert_array_equal(to_host(x.memory), expected)

    threads.run(2, program)


@pytest.mark.slow
def test_bf16_comes_by_dlpack():
    xp = device.library("cupy")

    def program(comm):
        return (
            in_place(comm.allreduce, WithDlpack(xp.asarray(np.ones(4, bfloat16))))
            .memory.get()
            .tolist()
        )

    assert threads.run(2, program) == [[2] * 4] * 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["allreduce", "iallreduce", "isend"])
@pytest.mark.parametrize("wrap", [WithInterface, WithDlpack])
def test_a_call_follows_and_precedes_the_work_of_the_arrays_own_stream(wrap, name):
    xp = device.library("cupy")

    def program(comm):
        own = xp.cuda.Stream(non_blocking=True)
        current = xp.cuda.Stream(non_blocking=True)
        source = xp.asarray(values_of(comm.rank))
        memory = xp.zeros((2, 4), np.float32)
        result = xp.zeros((2, 4), np.float32)
        xp.cuda.Device().synchronize()
        with own:
            memory[...] = source
        with current:
            CALLS[name](comm, wrap(memory, own))
        with own:
            result[...] = memory
            np.testing.assert_array_equal(result.get(), CALLS[name](comm, values_of(comm.rank)))

    threads.run(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("start", ["send", "isend"])
def test_the_memory_of_an_array_that_is_sent_and_dropped_is_reused_only_after_the_copy(start):
    xp = device.library("cupy")

    def send_and_drop(comm):
        own = xp.cuda.Stream(non_blocking=True)
        current = xp.cuda.Stream(non_blocking=True)
        memory = xp.asarray(values_of(0))
        xp.cuda.Device().synchronize()
        with current:
            getattr(comm, start)(WithInterface(memory, own), 1)
        with own:  # as the allocator of the array's library would
            memory.fill(0)
        own.synchronize()

    def program(comm):
        if comm.rank == 0:
            send_and_drop(comm)
        comm.barrier()
        return comm.recv(np.empty((2, 4), np.float32), 0) if comm.rank else None

    np.testing.assert_array_equal(threads.run(2, program)[1], values_of(0))


class WithoutTypestr(WithDlpack):
    """As a tensor of PyTorch whose dtype the interface has no name for."""

    @property
    def __cuda_array_interface__(self):
        raise KeyError("bfloat16")


@pytest.mark.slow
def test_an_array_whose_dtype_the_interface_lacks_comes_by_dlpack():
    memory = device.library("cupy").asarray(np.ones(4, bfloat16))
    assert foreign.Borrowed(WithoutTypestr(memory)).view.data.ptr == memory.data.ptr


@pytest.mark.slow
@device.only_standin
@pytest.mark.parametrize("is_named", [True, False])
def test_a_view_shows_what_the_arrays_own_stream_has_yet_to_write(monkeypatch, is_named):
    """Without a collective, whose first call waits for the GPU anyway."""
    xp = device.library("cupy")
    own = xp.cuda.Stream(non_blocking=True) if is_named else xp.cuda.Stream.null
    source = xp.asarray(np.ones(4, np.float32))
    memory = xp.asarray(np.zeros(4, np.float32))
    xp.cuda.Device().synchronize()
    monkeypatch.setattr(xp.cuda.machine, "LATE_S", 60)
    with own:
        memory[...] = source
    with (
        xp.cuda.Stream(non_blocking=True),
        foreign.Borrowed(WithInterface(memory, own if is_named else None)).using() as view,
    ):
        seen = view.get().tolist()
    xp.cuda.Device().synchronize()
    assert seen == [1] * 4


@pytest.mark.slow
@device.only_standin
@pytest.mark.parametrize("wrap", [WithInterface, WithDlpack])
def test_an_array_that_names_no_stream_can_be_read_at_once_on_any_stream(monkeypatch, wrap):
    xp = device.library("cupy")
    memory = xp.asarray(np.zeros(4, np.float32))
    xp.cuda.Device().synchronize()
    monkeypatch.setattr(xp.cuda.machine, "LATE_S", 60)
    with foreign.Borrowed(wrap(memory)).using() as view:
        view += 1
    with xp.cuda.Stream(non_blocking=True):
        assert memory.get().tolist() == [1] * 4


@pytest.mark.slow
@device.only_standin
def test_the_host_does_not_wait_for_a_named_stream():
    xp = device.library("cupy")
    x = WithInterface(xp.empty(4, np.float32), stream := xp.cuda.Stream(non_blocking=True))
    with device.calls() as calls, foreign.Borrowed(x).using() as view:
        assert view.data.ptr == x.memory.data.ptr
    assert stream.ptr
    assert not [call for call in calls if call.kind in ("wait", "poll")]


class Immutable(WithDlpack):
    """As an array of an older JAX: DLPack before version 1.0 cannot say whether it may be written."""

    def __dlpack__(self, stream=None):
        return self.memory.__dlpack__()


@pytest.mark.slow
def test_an_array_that_may_not_be_written_is_refused_on_all_ranks_but_can_be_sent():
    xp = device.library("cupy")
    arrays = {
        "expected a GPU array that cupy can write to, got .*WithInterface: it is read-only": WithInterface(
            xp.zeros(2), None, True
        ),
        "expected a GPU array that cupy can write to, got .*Immutable: it is read-only": Immutable(
            xp.zeros(2)
        ),
        "expected a numpy array, got .*WithDlpack, which numpy cannot write to": WithDlpack(
            np.broadcast_to(0.0, 2)
        ),
    }

    def program(comm, x, words):
        with pytest.raises(RankMismatch if comm.rank else TypeError, match=words):
            comm.allreduce(np.zeros(2) if comm.rank else x)

    def send_to_itself(comm, x):
        comm.send(x, 0)
        comm.receive(received := np.ones(2), 0).wait()
        return received.tolist()

    for words, x in arrays.items():
        threads.run(2, program, x, words)
        with pytest.raises(
            TypeError, match="int8, error feedback expected an array that it can write to"
        ):
            by_name("int8", 2).init(x)
    assert threads.run(1, send_to_itself, next(iter(arrays.values()))) == [[0, 0]]


@pytest.mark.slow
def test_an_interface_without_an_address_is_refused_on_all_ranks():
    x = WithInterface(device.library("cupy").zeros(2))
    del x.__cuda_array_interface__["data"]

    def program(comm):
        with pytest.raises(
            RankMismatch if comm.rank else TypeError,
            match="expected a GPU array that cupy can write to",
        ):
            comm.allreduce(np.zeros(2) if comm.rank else x)

    threads.run(2, program)


def test_a_symmetric_array_of_another_library_is_refused_and_the_communicator_goes_on():
    def program(comm):
        with pytest.raises(TypeError, match="expected numpy or cupy as xp, got pytest"):
            comm.symmetric_empty(4, xp=pytest)
        return in_place(comm.allreduce, np.ones(1)).tolist()

    assert threads.run(2, program) == [[2]] * 2


@pytest.mark.slow
def test_a_tensor_of_pytorch():
    torch = pytest.importorskip("torch", minversion="2.9")

    def program(comm):
        with pytest.raises(TypeError, match=r"got torch.Tensor, .* use tensor.detach\(\)"):
            comm.allreduce(torch.ones(3, requires_grad=True))
        return in_place(comm.allreduce, torch.ones(3)).tolist()

    assert threads.run(2, program) == [[2, 2, 2]] * 2


@pytest.mark.slow
def test_a_cuda_parameter_of_pytorch_is_written_under_no_grad(monkeypatch):
    """PyTorch's own methods run, and refuse a parameter. Only the memory is the simulated GPU's."""
    torch = pytest.importorskip("torch")
    memory = device.library("cupy").zeros(3, np.float32)

    class OnGpu(torch.Tensor):
        is_cuda = True
        __dlpack_device__ = memory.__dlpack_device__

        def __dlpack__(self, **named):
            super().__dlpack__()
            return memory.__dlpack__(**named)

    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: SimpleNamespace(cuda_stream=0))

    def program(comm):
        parameter = torch.nn.Parameter(torch.zeros(3).as_subclass(OnGpu))
        with torch.no_grad():
            comm.broadcast(parameter if comm.rank else np.ones(3, np.float32))

    threads.run(2, program)
    assert memory.get().tolist() == [1, 1, 1]


def print_outcomes_of_cuda_tensors():
    """Print each case's result or refusal, on two ranks that are threads."""
    import torch

    xp = device.library("cupy")

    def ones(dtype=torch.float32):
        return torch.ones(4, dtype=dtype, device="cuda")

    def freed():
        x = ones()
        x.untyped_storage().resize_(0)
        return x

    def second_mean_of_freed(comm):
        reducer = hpcai.GradientReducer(comm)
        reducer.mean([ones(), ones()])
        reducer.mean([ones(), freed()])  # takes cached views, and borrows only the first

    def on_per_thread_stream(comm):
        with torch_cuda.held_back(), torch.cuda.stream(torch.cuda.Stream()), xp.cuda.Stream.ptds:
            return in_place(
                comm.allreduce, ones()[::2]
            ).cpu()  # strided, so that it comes by DLPack

    cases = {
        "negation": lambda comm: in_place(comm.allreduce, torch._neg_view(ones())),
        "conjugation": lambda comm: in_place(comm.allreduce, ones(torch.complex64).conj()),
        "freed": lambda comm: in_place(comm.allreduce, freed()),
        "freed gradient": second_mean_of_freed,
        "per-thread stream": lambda comm: on_per_thread_stream(comm).tolist(),
    }

    def outcome(comm, call):
        # A prepared call must not let a tensor of the same form pass unchecked.
        for dtype in (torch.float32, torch.complex64):
            comm.allreduce(ones(dtype))
        try:
            return repr(call(comm))
        except (TypeError, UsageError) as error:
            return f"refused: {error}"

    print(json.dumps({name: threads.run(2, outcome, call)[0] for name, call in cases.items()}))


@pytest.fixture(scope="module")
def outcomes():
    program = f"import {__name__} as tests; tests.print_outcomes_of_cuda_tensors()"
    code, stdout, stderr = run(1, program=("-c", program), **torch_cuda.environment(devices=1))
    assert code == 0, stderr
    return json.loads(stdout)


@pytest.mark.slow
@needs_mpirun
@device.only_standin
@pytest.mark.parametrize(
    "case, words",
    [
        ("negation", "is pending"),
        ("conjugation", "is pending"),
        ("freed", "its storage has been freed"),
        ("freed gradient", "its storage has been freed"),
    ],
)
def test_a_cuda_tensor_whose_memory_lacks_its_values_is_refused(outcomes, case, words):
    assert outcomes[case].startswith("refused")
    assert words in outcomes[case]


@pytest.mark.slow
@needs_mpirun
@device.only_standin
def test_a_cuda_tensor_is_summed_while_cupy_uses_a_per_thread_default_stream(outcomes):
    assert outcomes["per-thread stream"] == "[2.0, 2.0]"
