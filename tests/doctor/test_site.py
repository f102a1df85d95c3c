"""The doctor on a site's nodes, with made-up sysfs trees, bindings and limits."""

import functools
import resource
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.launch import host, launcher, placement
from hpcai.comm.launch.host import FabricAdapter
from hpcai.comm.launch.launcher import Launch
from hpcai.doctor import __main__ as doctor
from hpcai.doctor import fabric, site, tuning, verdicts
from hpcai.doctor.fabric import MpiOnHost
from hpcai.doctor.site import NodeCores
from tests.support.nodes import on_nodes

INFINIBAND = [FabricAdapter("InfiniBand", "mlx5_0")]


def add_port(root, device, state="4: ACTIVE", link_layer="InfiniBand", driver="mlx5_core"):
    folder = root / "sys/class/infiniband" / device
    (folder / "ports/1").mkdir(parents=True)
    (folder / "ports/1/state").write_text(f"{state}\n")
    (folder / "ports/1/link_layer").write_text(f"{link_layer}\n")
    (folder / "device").mkdir()
    (folder / "device/driver").symlink_to(f"../../bus/pci/drivers/{driver}")


def test_the_kinds_of_adapters(monkeypatch, tmp_path):
    monkeypatch.setattr(host, "_ROOT", tmp_path)
    add_port(tmp_path, "mlx5_3", state="1: DOWN")
    assert host.fabrics() == []
    add_port(tmp_path, "bnxt_re0", link_layer="Ethernet", driver="bnxt_en")
    add_port(tmp_path, "hfi1_0", driver="hfi1")
    add_port(tmp_path, "mlx5_0")
    add_port(tmp_path, "rdmap16s27", link_layer="Unspecified", driver="efa")
    (tmp_path / "sys/class/cxi/cxi0").mkdir(parents=True)
    assert host.fabrics() == [
        ("Slingshot", "cxi0"),
        ("Omni-Path", "hfi1_0"),
        ("InfiniBand", "mlx5_0"),
        ("EFA", "rdmap16s27"),
        ("RoCE", "bnxt_re0"),
    ]


@pytest.mark.parametrize(
    "mpi, words, ok",
    [
        (MpiOnHost("", [], True), "InfiniBand (mlx5_0), which MPI has opened", True),
        (MpiOnHost("", [], False), "MPI has not opened it, so it sends over TCP", False),
        (MpiOnHost("", ["UCX_TLS"], True), "run `unset UCX_TLS`", False),
        (
            MpiOnHost("pip uninstall mpich", [], False),
            "does not use it: `module load` the site's MPI, run `pip uninst",
            False,
        ),
        (MpiOnHost("pip uninstall mpich", [], True), "--no-binary mpi4py mpi4py`", False),
    ],
)
def test_an_mpi_that_misses_the_fabric_is_a_fault_between_nodes(mpi, words, ok):
    text, verdict = fabric.judge(INFINIBAND, mpi, 2)
    assert words in text
    assert verdict is ok
    assert fabric.judge(INFINIBAND, mpi, 1)[1]


@pytest.mark.parametrize(
    "variables, names",
    [
        ({"FI_PROVIDER": "tcp;ofi_rxm"}, ["FI_PROVIDER"]),
        ({"FI_PROVIDER": "cxi", "UCX_TLS": "rc,tcp,sm"}, []),
        ({"UCX_TLS": "^tcp,sm", "I_MPI_OFI_PROVIDER": "shm"}, []),
        ({"OMPI_MCA_btl": "tcp,self"}, []),
        (
            {"OMPI_MCA_btl": "tcp,self,vader", "OMPI_MCA_pml": "ob1"},
            ["OMPI_MCA_pml", "OMPI_MCA_btl"],
        ),
    ],
)
def test_variables_that_force_tcp(variables, names):
    assert fabric.tcp_variables(variables) == names


def test_what_a_rank_sees_of_its_mpi(monkeypatch, tmp_path):
    packages = tmp_path / "env/lib/python3/site-packages"
    (packages / "impi_rt-1.dist-info").mkdir(parents=True)
    (packages / "impi_rt-1.dist-info/RECORD").write_text("../../libmpi.so.12,,\n")
    of_wheel = tmp_path / "env/lib/libmpi.so.12"
    of_wheel.touch()
    (tmp_path / "proc/self").mkdir(parents=True)
    monkeypatch.syspath_prepend(packages)
    monkeypatch.setattr(host, "_ROOT", tmp_path)
    monkeypatch.setattr(fabric, "_open_files", list)

    def seen(*mapped):
        (tmp_path / "proc/self/maps").write_text(
            "".join(f"7f00-7f10 rw-s 00000000 00:05 42   {path}\n" for path in mapped)
        )
        mpi = fabric.inspect()
        return mpi.removal, mpi.has_device_open

    assert seen(of_wheel) == ("pip uninstall impi-rt", False)
    assert seen("/opt/cray/pe/lib64/libmpi_gnu.so.12", "/dev/cxi0") == ("", True)
    (tmp_path / "env/conda-meta").mkdir()
    (tmp_path / "env/conda-meta/mpich-4.3.0-h1.json").touch()
    monkeypatch.setattr("sys.prefix", str(tmp_path / "env"))
    assert seen(of_wheel)[0] == "conda remove --force mpich mpi4py"


@pytest.mark.smoke
def test_a_host_whose_port_is_down_is_named(monkeypatch):
    here = threading.local()
    monkeypatch.setattr(verdicts, "socket", SimpleNamespace(gethostname=lambda: here.host))
    monkeypatch.setattr(host, "fabrics", lambda: [] if here.host == "b" else INFINIBAND)
    monkeypatch.setattr(fabric, "inspect", lambda: MpiOnHost("", [], True))

    def program(comm):
        here.host = "abcab"[comm.rank]
        return list(site.findings(comm))

    found = on_nodes("abcab", program)
    assert all(lines == found[0] for lines in found)
    assert found[0][:2] == [
        ("fabric", "InfiniBand (mlx5_0), which MPI has opened (on 2 hosts)", True),
        (
            "  but",
            "on b: no active adapter, unlike other hosts: exclude the host, and tell the site",
            False,
        ),
    ]
    assert {"binding", "/dev/shm", "descriptors", "imports"} <= {name for name, _, _ in found[0]}


def test_a_thousand_hosts_take_few_lines_and_no_fault_is_hidden():
    def verdict(node):
        return (f"odd {node}", node != 990) if node % 10 == 0 else ("fine", True)

    hosts = functools.reduce(
        verdicts.merged, ({verdict(node): frozenset([f"n{node}"])} for node in range(1000))
    )
    lines = list(verdicts.lines("check", hosts))
    assert lines[:2] == [
        ("check", "fine (on 900 hosts)", True),
        ("  but", "on n990: odd 990", False),
    ]
    assert len(lines) == 5
    assert lines[4][1].endswith("and 65 more: 97 other results")
    assert [ok for _, _, ok in verdicts.lines("check", hosts, must_agree=True)] == [
        True,
        False,
        False,
        False,
        False,
    ]


def masks(*ranges):
    return [frozenset(range(*bounds)) for bounds in ranges]


@pytest.mark.parametrize(
    "bound, words, ok, ok_on_one_node",
    [
        (masks((0, 4), (4, 8)), "each rank has cores of its own", True, True),
        (masks((0, 8), (0, 8)), "not bound to cores: start with `BIND`", False, True),
        (
            masks((0, 1), (0, 1), (4, 8)),
            "2 ranks are bound to the same 1 processor of 8",
            False,
            False,
        ),
        (masks((0, 4), (2, 6), (4, 8)), "overlap", False, True),
        (masks((0, 4), (0, 4), (4, 8), (4, 8)), "overlap", True, True),
        (
            masks((0, 1), (1, 2)),
            "bound to 2 of 8 processors; to use all, start with `BIND`",
            True,
            True,
        ),
        (masks(*[(0, 8)] * 9), "9 ranks share 8 processors", True, True),
    ],
)
def test_binding(bound, words, ok, ok_on_one_node):
    cores = NodeCores(cpus=8, threads=1, numa_nodes=2)
    text, verdict = site.binding(bound, cores, 4, "BIND")
    assert words in text
    assert (verdict, site.binding(bound, cores, 1, "BIND")[1]) == (ok, ok_on_one_node)


@pytest.mark.parametrize(
    "row, library, command",
    [
        (launcher.SRUN, "MPICH", "srun --cpus-per-task=20 --cpu-bind=cores"),
        (launcher.PALS, "MPICH", "mpiexec --depth 20 --cpu-bind depth"),
        (launcher.FLUX, "MPICH", "flux run --cores-per-task=10 -o cpu-affinity=per-task"),
        (launcher.OPEN_MPI, "Open MPI", "mpirun --map-by slot:PE=10 --bind-to core"),
        (launcher.HYDRA, "MPICH", "mpiexec -bind-to core:10"),
        (launcher.HYDRA, "Intel(R) MPI", "mpiexec -genv I_MPI_PIN 1 -genv I_MPI_PIN_DOMAIN auto"),
    ],
)
def test_each_launcher_has_its_own_words_for_whole_cores(monkeypatch, row, library, command):
    monkeypatch.setattr(placement, "launch", lambda: Launch(row.name, 0, 12, 12))
    assert placement.binding_command(library, 256, 2, 12) == command


def test_a_small_dev_shm():
    memory = 256 << 30
    assert site.shared_memory_size(128 << 30, memory, 128) == ("has room for MPI's segments", True)
    text, ok = site.shared_memory_size(64 << 20, memory, 128)
    assert "--shm-size=128g" in text
    assert not ok
    assert site.shared_memory_size(64 << 20, memory, 2)[1]


def test_few_descriptors(monkeypatch):
    assert site.descriptors(1024, 1024, 128, 16)[1]
    assert site.descriptors(resource.RLIM_INFINITY, resource.RLIM_INFINITY, 128, 1000)[1]
    assert site.descriptors(1024, 2048, 128, 1000) == (
        "a rank may open 1,024 files, and needs up to about 2,512; the hard limit is 2,048: ask "
        "the site to raise `nofile`",
        False,
    )
    for name, words in (
        ("srun", "`ulimit -n 4096`, and start with `srun --propagate"),
        ("flux run", "sh -c 'ulimit -n 4096;"),
    ):
        monkeypatch.setattr(launcher, "launch", lambda name=name: Launch(name, 0, 2, 2))
        assert words in site.descriptors(1024, 4096, 128, 1000)[0]


@pytest.mark.parametrize(
    "seconds, kind, ranks, advises, ok",
    [
        (51, "lustre", 8, True, False),
        (2, "nfs4", 8, False, True),
        (2, "nfs4", 512, True, True),
        (2, "xfs", 512, False, True),
    ],
)
def test_slow_imports(seconds, kind, ranks, advises, ok):
    text, verdict = site.imports(seconds, "n17", kind, ranks)
    assert text.startswith(f"took {seconds}.0 s on the slowest rank (n17), from {kind}")
    assert ("HPCAI_STAGE" in text, verdict) == (advises, ok)


@pytest.mark.parametrize("size", [200, 16384])
@pytest.mark.parametrize("lost", [0, 1])
def test_the_check_of_sums_is_exact_on_many_ranks(size, lost):
    """A stand-in adds the other ranks' arrays, which are multiples of rank 0's, one by one in f32."""

    def allreduce(x, algorithm):
        values, index = np.unique(x, return_inverse=True)
        sums = values.copy()
        for rank in range(1, size - lost):
            sums += values * (rank % doctor.FACTORS + 1)
        x[:] = sums[index]

    comm = SimpleNamespace(
        rank=0, size=size, allreduce=allreduce, allreduce_object=lambda value, combine: value
    )
    assert doctor.sums_are_right(comm, "hierarchical") == (not lost)


def test_the_ring_through_all_ranks_is_not_tried_in_a_large_job():
    comm = SimpleNamespace(
        size=2048, shares_memory=False, layout=NodeLayout.of_sizes([128] * 16), transport=None
    )
    assert tuning.runnable(comm) == ["halving_doubling", "hierarchical"]


def test_the_codec_is_tried_with_an_array_that_does_not_grow_with_the_nodes(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")

    def program(comm):
        allreduce = comm.allreduce
        sizes = []
        comm.allreduce = lambda x, **options: sizes.append(x.nbytes) or allreduce(x, **options)
        list(doctor.long_arrays(comm))
        return sizes

    assert threads.run(5, program)[0] == [256 << 10]
