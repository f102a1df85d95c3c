"""`python -m hpcai.bench`, as a user starts it. Nothing here depends on a measured time."""

import json
import os
import sys
import types
from importlib.util import find_spec
from pathlib import Path

import pytest

import hpcai.bench
from hpcai.bench import __main__ as main_module
from hpcai.bench import options, run
from hpcai.bench.kinds import KINDS
from hpcai.comm import threads
from hpcai.comm.launch import host
from hpcai.doctor import fabric
from hpcai.errors import UsageError
from tests.support import command, device, nodes

ROOT = str(Path(__file__).parents[2])
TINY = (
    "-b",
    "1K",
    "-e",
    "16K",
    "-f",
    "16",
    "-n",
    "1",
    "--width",
    "8",
    "--batch",
    "4",
    "--seconds",
    "100000",
)


def launches(test):
    return pytest.mark.slow(command.needs_mpirun(test))


def bench(ranks, path, *arguments, program=("-m", "hpcai.bench"), **variables):
    """Return the exit code, the output with single spaces, the errors and the JSON."""
    code, out, err = command.run(
        ranks, *TINY, "--json", path, *arguments, program=program, **variables
    )
    assert path.exists(), err
    assert max(map(len, out.splitlines())) <= 100
    assert out.count("Verdict: ") == 1
    return code, " ".join(out.split()), err, json.loads(path.read_text())


@pytest.mark.promise
@launches
def test_uneven_nodes(tmp_path):
    plot = ["--plot", tmp_path / "new/plot.png"] if find_spec("matplotlib") else []
    code, out, err, results = bench(
        3, tmp_path / "new/out.json", "-d", "f64", "--symmetric", *plot, HPCAI_RANKS_PER_NODE="2"
    )
    assert code == 0, err
    assert "on 2 nodes of 1 to 2 ranks; the nodes are simulated on 1 host" in out
    assert results["version"] == 1
    assert (results["layout"]["ranks"], results["layout"]["nodes"]) == (3, 2)
    assert results["mpi"]["library"] in out
    assert results["machine"]["settings"] == {"HPCAI_RANKS_PER_NODE": "2"}
    assert results["wrong"] == {"hpcai": 0, "mpi": 0}
    assert results["verdict"]["headline"] in out
    assert results["left_out"] == {}
    assert set(results["link"]) == {"latency_s", "bytes_per_s"}
    assert min(results["link"].values()) > 0

    whole = [(1024, 128), (16384, 2048)]
    chunked = [(1008, 42), (16368, 682)]
    for name, kind in KINDS.items():
        rows = [row for row in results["collectives"] if row["collective"] == name]
        assert [(row["size"], row["count"]) for row in rows] == (
            chunked if kind.is_chunked else whole
        )
    first = results["collectives"][0]
    for side in (first["hpcai"], first["mpi"]):
        assert side["samples_s"] == [side["time_s"]]
        assert side["busbw_GBs"] == pytest.approx(1024 / side["time_s"] / 1e9 * 4 / 3)
    assert first["speedup"] == first["mpi"]["time_s"] / first["hpcai"]["time_s"]

    codecs = {row["compress"]: row for row in results["compression"]}
    errors = {name: row["error"] for name, row in codecs.items()}
    assert errors == pytest.approx(
        {"none": 0, "bf16": 0.0017, "int8": 0.007, "int4": 0.126}, rel=0.2, abs=1e-6
    )
    # padding
    assert (codecs["none"]["node_bytes"], codecs["bf16"]["node_bytes"]) == pytest.approx(
        (16384, 8192), rel=0.01
    )
    assert results["step"]["size"] == 4 * (785 * 8 + 9 * 8 + 9 * 10)
    assert sorted(os.listdir(tmp_path / "new")) == ["out.json", "plot.png"][: 1 + bool(plot)]
    if plot:
        assert plot[1].read_bytes().startswith(b"\x89PNG")


@launches
def test_planted_faults_are_counted_named_and_fail_the_run(tmp_path):
    program = ("-m", "tests.bench.faulty")
    code, out, err, results = bench(
        2, tmp_path / "out.json", "--compress", "none,int4", program=program, PYTHONPATH=ROOT
    )
    assert code == 1
    assert err.count("hpcai.bench: error: expected no wrong value") == 1
    wrong = {
        (row["collective"], row["size"]): (row["hpcai"]["wrong"], row["mpi"]["wrong"])
        for row in results["collectives"]
    }
    assert {place: counts for place, counts in wrong.items() if any(counts)} == {
        ("allreduce", 1024): (2, 0),
        ("allgather", 1024): (256, 0),
        ("allgather", 16384): (4096, 0),
        ("alltoall", 1024): (0, 512),
        ("alltoall", 16384): (0, 8192),
    }
    none, int4 = (row["hpcai"]["wrong"] for row in results["compression"])
    assert none == 0
    assert int4 > 8000
    assert results["step"]["hpcai"]["wrong"] > 1000
    assert results["link"] is None
    assert results["verdict"]["outcome"] == "wrong"
    assert (
        "hpcai gave wrong values in the all-reduce (first at 1 KiB), the all-gather (first at 1 "
        "KiB), --compress int4." in out
    )
    assert (
        f"{results['mpi']['library']} gave wrong values in the all-to-all (first at 1 KiB)." in out
    )


@launches
@device.only_standin
@pytest.mark.parametrize("way", ["staged", "aware", "ipc_open"])
def test_gpu_arrays_on_the_standin(way, tmp_path):
    """Unless it is told to be aware, the stand-in crashes a rank whose MPI reads a GPU's address."""
    is_aware = way == "aware"
    variables = {} if way == "staged" else {"STANDIN_FAULTS": way, "HPCAI_GPU_MPI": "1"}
    variables |= {
        "STANDIN_DEVICES": "1" if is_aware else "2",
        "PYTHONPATH": os.pathsep.join([device.STANDIN, ROOT]),
        "HPCAI_CACHE": str(tmp_path),
    }
    arguments = ("--device", "cuda", "-b", "16K", "--compress", "int8")
    code, out, err, results = bench(2, tmp_path / "out.json", *arguments, **variables)
    assert code == 0, err
    assert results["wrong"] == {"hpcai": 0, "mpi": 0} | ({} if is_aware else {"nccl": 0})
    assert ("NCCL not measured: rank 0" if is_aware else "times NCCL's speed") in out
    assert is_aware or results["collectives"][0]["nccl"]["time_s"] > 0
    assert (len(results["collectives"]), len(results["compression"]), results["step"]["batch"]) == (
        5,
        1,
        4,
    )
    assert results["mpi"]["staged_through_host"] != is_aware
    assert ("staged through pinned host memory" in out) != is_aware
    assert "driver for CUDA" in results["machine"]["gpu"]
    assert (results["machine"]["gpu_paths"] == "CUDA IPC on a node") == (way != "ipc_open")
    assert f"hpcai uses {results['machine']['gpu_paths']}" in out


@launches
def test_one_rank_without_kernels(tmp_path):
    program = (
        "-c",
        "import sys; sys.modules['hpcai._native'] = None; from hpcai.bench.__main__ import main; "
        "sys.exit(main())",
    )
    code, out, err, results = bench(1, tmp_path / "out.json", program=program)
    assert code == 0, err
    assert "Verdict: one rank sends nothing" in out
    assert "Warning: hpcai ran without its native kernels" in out
    assert (results["collectives"], results["compression"], results["link"]) == ([], [], None)


@launches
def test_memory_is_divided_among_the_ranks_of_a_host(tmp_path):
    """Half of 224 KiB, for 2 ranks with 7 arrays each, allows 8 KiB.

    Simulated nodes share the host's memory.
    """
    code = (
        "import hpcai.common.memory as m; m.available = lambda: 224 << 10; from hpcai.bench.__main__ "
        "import main; main()"
    )
    arguments = ("-b", "4K", "-f", "2", "--parts", "collectives,step", "--collectives", "broadcast")
    _, out, _, results = bench(
        2, tmp_path / "out.json", *arguments, program=("-c", code), HPCAI_RANKS_PER_NODE="1"
    )
    assert [row["size"] for row in results["collectives"]] == [4096, 8192]
    assert results["left_out"]["broadcast"] == {"from_size": 16384, "reason": "memory"}
    assert results["step"] is None
    assert "Sizes from 16 KiB on were left out for lack of memory." in out


@launches
def test_a_refusal_is_one_line_before_any_measurement(tmp_path):
    code, out, err = command.run(2, "--json", tmp_path, program=("-m", "hpcai.bench"))
    assert (code, out) == (2, "")
    assert [line for line in err.splitlines() if "hpcai" in line] == [
        f"hpcai.bench: error: {tmp_path} is a folder, but must be a file to write; give another "
        "path"
    ]


@pytest.mark.parametrize(
    "arguments, message",
    [
        ("-e 5G", "expected bytes from 1 to 4G, such as 512, 64K or 1G, got '5G'"),
        ("-b 0", "expected bytes from 1"),
        ("-b 1.5M", "expected bytes from 1"),
        ("-b 1G", "expected --end of at least --begin (1 GiB), got 64 MiB"),
        ("-f 1", "expected an integer from 2"),
        ("--seconds nan", "expected a number above 0"),
        ("--parts=", "expected some of link,collectives,compression,step, got ''"),
        ("--collectives allreduce,all-gather", "(is allgather meant?)"),
        ("--compress int8,topk:7", "expected a ratio above 0"),
        ("--second 5", "(is --seconds meant?)"),
        ("--json=", "expected the path of a file"),
        ("--json file/out.json", "cannot be written to"),
        ("--plot plot.bmp", "expected a name that ends in .png, .svg, .pdf"),
        ("--plot a.png --json ./a.png", "is the file of --plot"),
    ],
)
def test_bad_arguments(arguments, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    with pytest.raises(UsageError) as refusal:
        options.parse(arguments.split())
    assert message in str(refusal.value)
    assert os.listdir(tmp_path) == ["file"]


def test_a_plot_without_matplotlib_is_refused_before_any_output(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    chosen = options.parse(["--plot", str(tmp_path / "plot.png")])

    def program(comm):
        with pytest.raises(UsageError, match="needs matplotlib: pip install matplotlib"):
            run.compare(comm, chosen)

    threads.run(2, program)
    assert capsys.readouterr().out == ""


def test_an_mpi_that_ignores_the_fabric_is_warned_of(monkeypatch):
    monkeypatch.setattr(host, "fabrics", lambda: [host.FabricAdapter("InfiniBand", "mlx5_0")])
    monkeypatch.setattr(fabric, "inspect", lambda: fabric.MpiOnHost("", [], has_device_open=False))
    monkeypatch.setattr(run, "ops", types.SimpleNamespace(is_native=lambda: True))

    def warnings_of(comm):
        return run._setup_warnings(comm, types.SimpleNamespace(device="cuda"))

    (warning,), on_other_rank = nodes.on_nodes("ab", warnings_of)
    assert "InfiniBand (mlx5_0) is active, but MPI has not opened it" in warning
    assert on_other_rank == [warning]
    assert nodes.on_nodes("aa", warnings_of) == [[], []]


def test_a_forecast_gets_all_arguments(monkeypatch):
    forecast = types.SimpleNamespace(main=lambda arguments: ("forecast", arguments))
    monkeypatch.setattr(hpcai.bench, "forecast", forecast, raising=False)
    monkeypatch.setitem(sys.modules, "hpcai.bench.forecast", forecast)
    monkeypatch.setattr(main_module, "run_main", lambda *arguments: "benchmark")
    arguments = ["--nodes", "2", "--forecast", "--", "--lr", "1"]
    assert main_module.main(arguments) == ("forecast", arguments)
    assert main_module.main(["--", "--forecast"]) == "benchmark"


def test_help_mentions_the_forecast(capsys):
    with pytest.raises(SystemExit):
        main_module.main(["--help"])
    assert "--forecast --nodes 256" in capsys.readouterr().out
