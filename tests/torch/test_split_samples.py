"""Uneven parts and halos, and the bytes and requests that calls cost."""

import json
import runpy
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from tests.support import command, pages

torch = pytest.importorskip("torch")
dist = torch.distributed

from hpcai.torch.backend.group import ProcessGroupHpcai  # noqa: E402
from hpcai.torch.backend.work import PointToPoint  # noqa: E402

OVER_TCP = {
    "HPCAI_RANKS_PER_NODE": "1",
    "HPCAI_LOSSLESS": "0",
    "PYTHONPATH": str(pages.ROOT),
    "MPIR_CVAR_NOLOCAL": "1",
    "MPIR_CVAR_CH4_NETMOD": "ofi",
    "FI_PROVIDER": "tcp",
    "FI_TCP_IFACE": "lo",
    "I_MPI_FABRICS": "ofi",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "tcp,self",
    "OMPI_MCA_btl_tcp_if_include": "lo",
}


@command.needs_mpirun
def test_no_call_sends_much_more_than_it_must():
    program = ("-m", "hpcai.torch", Path(__file__).parent / "programs" / "traffic.py")
    code, out, err = command.run(3, program=program, PYTHONWARNINGS="ignore", **OVER_TCP)
    assert code == 0, err
    calls, operators = json.loads(out.splitlines()[-1])
    assert {name: ratio for name, ratio in calls.items() if not 0.95 < ratio < 1.3} == {}
    assert {name: ratio for name, ratio in operators.items() if not 0.2 < ratio < 0.3} == {}


@pytest.mark.mpi
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.uint16])
def test_uneven_parts_are_scattered_and_gathered(world, comm, dtype):
    slabs = [torch.arange(2 * rank).view(2, rank).T.to(dtype) for rank in range(comm.size)]
    own = torch.empty_like(slabs[comm.rank])
    dist.scatter(own, slabs if comm.rank == 0 else None, 0)
    gathered = list(map(torch.empty_like, slabs))
    dist.all_gather(gathered, own)
    assert [slab.tolist() for slab in gathered] == [slab.tolist() for slab in slabs]


@pytest.mark.mpi
@pytest.mark.filterwarnings("ignore:.*deprecated")
@pytest.mark.parametrize("backend", ["hpcai", dist.Backend.GLOO])
def test_halos_carry_their_gradients_back(world, comm, monkeypatch, backend):
    functional = pytest.importorskip("torch.distributed.nn")
    rows = [int(abs(other - comm.rank) == 1) for other in range(comm.size)]
    sent = [torch.full([n], float(comm.rank), requires_grad=True) for n in rows]
    with mock.patch.object(dist, "get_backend", return_value=backend):
        received = torch.cat(functional.all_to_all([*map(torch.empty, rows)], sent, world))
        (comm.rank * received).sum().backward()
    neighbors = [other for other, n in enumerate(rows) if n]
    assert received.tolist() == torch.cat([x.grad for x in sent]).tolist() == neighbors


@pytest.mark.mpi
def test_the_examples_convolution_equals_that_of_the_whole_grid(world, comm):
    slab_conv = runpy.run_path(str(pages.ROOT / "examples" / "torch_halos.py"))["SlabConv"]
    torch.manual_seed(0)
    layer = slab_conv(2, 3)
    x = torch.randn(2, 2, 11, 5, requires_grad=True)
    rows = comm.chunk(11)
    whole = torch.nn.functional.conv2d(x, layer.weight, layer.bias, padding=1)
    slab = layer(x[:, :, rows])
    torch.testing.assert_close(slab, whole[:, :, rows])
    (found,), (expected,) = (torch.autograd.grad(y.square().sum(), x) for y in (slab, whole))
    torch.testing.assert_close(found[:, :, rows], expected[:, :, rows])


@command.needs_mpirun
def test_the_example_equals_its_serial_run():
    program = [pages.ROOT / "examples" / "torch_halos.py"]
    one, *others = (float(command.run(n, program=program)[1].split()[-1]) for n in (1, 2, 3))
    assert others == pytest.approx([one] * 2, rel=1e-4)


@pytest.mark.parametrize("call", ["list", "single", "scatters"])
def test_a_halo_costs_two_requests_for_each_neighbor(call, monkeypatch):
    guard = SimpleNamespace(ident=threading.get_ident())
    comm = mock.Mock(rank=500, size=1024, shares_memory=False, guard=guard)
    p2p = PointToPoint(comm)
    request = mock.Mock()
    tagged = SimpleNamespace(send=request, receive=request, max_tag=lambda transport: 1 << 20)
    monkeypatch.setattr("hpcai.torch.backend.work.tagged", tagged)
    with mock.patch("hpcai.torch.backend.background.should_overlap"):
        group = ProcessGroupHpcai(comm, None, False, SimpleNamespace(comm=comm, p2p=p2p))
    rows = [int(abs(other - 500) in (1, 8, 64)) for other in range(1024)]
    parts = list(map(torch.zeros, rows))
    if call == "list":
        group.alltoall(parts, parts).wait()
    elif call == "single":
        group.all_to_all_single(torch.zeros(6), torch.zeros(6), rows, rows).wait()
    else:
        for root, part in enumerate(parts):
            group.scatter([part], [parts], SimpleNamespace(rootRank=root)).wait()
    assert request.call_count == 12


@pytest.mark.mpi
@pytest.mark.parametrize("compared", [0, 8])
def test_an_all_to_all_may_overwrite_its_inputs(world, comm, monkeypatch, compared):
    monkeypatch.setattr("hpcai.torch.backend.collectives.MAX_COMPARED_RANKS", compared)
    monkeypatch.setattr(world, "_is_small", bool(compared))
    sizes = [70_001 * ((comm.rank + other) % 2) for other in range(comm.size)]
    x = torch.full([sum(sizes)], comm.rank)
    dist.all_to_all_single(x, x, sizes, sizes)
    assert x.equal(torch.repeat_interleave(torch.tensor(sizes)))
    dist.all_to_all_single(x[:0], x[:0], [0] * comm.size, [0] * comm.size)


@pytest.mark.mpi(min_size=2)
def test_a_scatter_into_another_dtype_is_a_mismatch(world, comm):
    output = torch.ones(1, dtype=torch.int32 if comm.rank else torch.float32)
    with pytest.raises(RuntimeError, match="int32|i32"):
        dist.scatter(output, None if comm.rank else [output] * comm.size, 0)
