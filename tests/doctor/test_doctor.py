"""What the doctor says is true, alone, with ranks, across nodes; what it tunes is kept and used."""

import argparse
import json
import threading
from pathlib import Path

import pytest

from hpcai import ops
from hpcai.comm import threads
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.base import timing
from hpcai.comm.executors import cost_model, python
from hpcai.comm.transport.shared_memory import staging
from hpcai.doctor import __main__ as doctor
from hpcai.doctor import tuning
from hpcai.ops import blas, native
from tests.support.comm.ways import made_up_trials
from tests.support.command import needs_mpirun, run


def findings_for(size):
    return threads.run(
        size,
        lambda comm: {name.strip(): (text, fine) for name, text, fine in doctor.findings(comm)},
    )[-1]


def doctors(ranks, *flags, **variables):
    return run(ranks, *flags, program=("-m", "hpcai.doctor"), **variables)


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
def test_it_reports_how_ranks_share_memory_or_why_they_cannot(monkeypatch):
    assert "cross-memory attach" in findings_for(3)["shared memory"][0]
    assert findings_for(1)["all-reduce"] == ("nothing to do", True)
    monkeypatch.setenv("HPCAI_REACH", "0")
    assert "HPCAI_REACH=0" in findings_for(2)["shared memory"][0]
    monkeypatch.setenv("HPCAI_NODE", "0")
    text, fine = findings_for(2)["shared memory"]
    assert "HPCAI_NODE=0" in text
    assert not fine


@needs_mpirun
@pytest.mark.slow
def test_a_failed_check_says_look_here_and_the_exit_code_is_1():
    code, out, _ = doctors(2, HPCAI_NODE="0")
    (line,) = (line for line in out.splitlines() if line.startswith("shared memory"))
    assert "HPCAI_NODE=0" in line
    assert line.endswith("<- look here")
    assert code == 1


def test_it_warns_of_an_environment_that_pins_another_blas_kernel(monkeypatch):
    monkeypatch.delenv(blas.CORETYPE, raising=False)
    text, fine = findings_for(1)["BLAS"]
    assert fine
    if text != blas.describe_unpinned() or "openblas" not in text:
        pytest.skip(f"numpy has no OpenBLAS here: {text}")
    monkeypatch.setenv(blas.CORETYPE, "Nehalem")
    assert findings_for(1)["BLAS"] == (text, True), "what is loaded is what counts"
    monkeypatch.setattr(blas, "describe", lambda: "openblas 0.3 Nehalem")
    line, fine = findings_for(1)["BLAS"]
    assert line.startswith(f"openblas 0.3 Nehalem, as $OPENBLAS_CORETYPE says; without it {text}")
    assert not fine


def test_it_shows_nodes_and_tries_every_algorithm_that_can_run(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    across = findings_for(4)
    assert across["nodes"][0] == "2, 2 on each"
    assert "untuned" in across["all-reduce"][0]
    for name in ("ring", "halving_doubling", "hierarchical"):
        assert across[name] == ("sums are right", True)
    assert findings_for(3)["nodes"][0] == "2, of different sizes"


def test_it_shows_the_way_of_long_arrays(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    monkeypatch.delenv("HPCAI_LOSSLESS", raising=False)
    on_one_machine = findings_for(2)
    assert (on_one_machine["lossless codec"][0], on_one_machine["long arrays"][0]) == (
        "off",
        "by MPI's messages",
    )
    made_up_trials(monkeypatch, gbit=1, coded=0.85)
    on_a_slow_link = findings_for(2)
    assert on_a_slow_link["lossless codec"][0] == (
        "on (1.18x as fast in a trial)" if ops.is_native() else "off"
    )
    assert (
        on_a_slow_link["long arrays"][0] == "by MPI's messages (1.0 Gbit/s from a node in a trial)"
    )


@pytest.mark.skipif(not ops.is_native(), reason="only the kernels use connections")
@pytest.mark.mpi(min_size=2)
def test_it_shows_that_own_connections_won_the_trial(comm, monkeypatch):
    made_up_trials(monkeypatch, gbit=10, connections=0.5)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    findings = {name: text for name, text, _ in doctor.long_arrays(comm.split(0))}
    assert findings["long arrays"].startswith("over connections beside MPI on ")


def test_a_wrong_sum_is_found(monkeypatch):
    plain = python.fold
    monkeypatch.setattr(
        python, "fold", lambda out, left, right, op, divisor: plain(out, left, right, "max")
    )
    assert findings_for(3)["ring"] == ("SUMS ARE WRONG", False)


@needs_mpirun
def test_the_command_prints_once_and_the_tuned_constants_are_used(tmp_path):
    code, out, err = doctors(2, HPCAI_CACHE=str(tmp_path))
    assert (code, out.count("\nMPI ")) == (0, 1), err
    variables = {"HPCAI_RANKS_PER_NODE": "1", "HPCAI_CACHE": str(tmp_path / "cache")}
    code, out, err = doctors(2, "--tune", "--largest", "4096", **variables)
    assert code == 0, out + err
    assert "| 4 KiB |" in out
    assert "untuned" in out
    kept = json.loads((tmp_path / "cache" / "collectives.json").read_text())
    measured = set(cost_model.Constants._fields) - set(cost_model.ASSUMED)
    assert [set(entry) for entry in kept.values()] == [measured]
    code, out, err = doctors(2, **variables)
    assert "(tuned)" in out
    code, out, err = doctors(
        2, "--tune", "--largest", "64", **(variables | {"HPCAI_CACHE": "/proc/nowhere"})
    )
    assert code != 0
    assert "set HPCAI_CACHE" in err
    assert not Path("/proc/nowhere").exists()


def test_times_are_of_one_call_on_the_slowest_rank(monkeypatch):
    """Rank r's clock goes on by r + 1 seconds in each of four calls."""
    clock = threading.local()
    monkeypatch.setattr(timing, "perf_counter", lambda: getattr(clock, "now", 5.0))

    def program(comm):
        def call():
            clock.now = getattr(clock, "now", 5.0) + comm.rank + 1

        return timing.seconds_of(comm, call, 4)

    assert threads.run(3, program) == [3.0] * 3


def test_a_measurement_is_the_median_of_at_least_three(monkeypatch):
    """The first call connects the ranks, and the second tells how many fit into the time."""
    times = iter([9.0, 0.2, 5.0, 1.0, 2.0])
    monkeypatch.setattr(tuning, "seconds_of", lambda comm, call, count=1: next(times))
    assert threads.run(1, lambda comm: list(tuning.measure(comm, ["ring"], 8))) == [
        [(8, "ring", 2.0)]
    ]


@pytest.mark.smoke
def test_tuning_recovers_the_constants_behind_the_times(monkeypatch, tmp_path, capsys):
    """Times as a model with these constants has them; the choice of what was kept is hardly slower
    than the best.
    """
    true = cost_model.with_measured_node(cost_model.Constants(2e-5, 8e-9, 3e-10, 1e-5, 4e-10))
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    shape = WorldShape(2, 2, 4)
    monkeypatch.setattr(tuning, "checking_s", lambda comm: 0.0)
    monkeypatch.setattr(tuning, "_reduction", lambda comm, x, name: (name, x.nbytes))
    monkeypatch.setattr(
        tuning, "seconds_of", lambda comm, call, count=1: cost_model.predict(*call, shape, true)
    )
    assert (
        threads.run(4, lambda comm: (tuning.tune(comm, 1 << 24), comm.transport.describe())[0])
        == [0] * 4
    )
    library = threads.run(1, lambda comm: comm.transport.describe())[0]
    constants, source = cost_model.load(library, shape)
    assert source == "tuned"
    assert list(constants[:5]) == pytest.approx(list(true[:5]), rel=1e-6)
    assert not any(constants[5:])
    rows = [
        line.split("|")[1:-1]
        for line in capsys.readouterr().out.splitlines()
        if line.startswith("| ")
    ][1:]
    assert len(rows) == 8
    assert max(int(row[-1].strip(" %") or 0) for row in rows) <= 5
    first = [float(cell) for cell in rows[0][1:4]]
    names = ("ring", "halving_doubling", "hierarchical")
    assert first == [round(1e6 * cost_model.predict(name, 8, shape, true)) for name in names]


def test_the_table_shows_the_cost_of_a_suboptimal_choice(capsys):
    shape = WorldShape(4, 1, 4)
    constants = cost_model.Constants()
    measured = [
        ("ring", 1 << 18, 3e-4),
        ("halving_doubling", 1 << 18, 4e-4),
        ("ring", 1 << 24, 0.02),
        ("halving_doubling", 1 << 24, 0.01),
    ]
    tuning.show(measured, ["ring", "halving_doubling"], shape, constants)
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| ")][1:]
    assert rows == [
        "| 256 KiB | 300 | 400 | halving_doubling | 33% |",
        "| 16 MiB | 20,000 | 10,000 | hierarchical | 100% |",
    ]


@needs_mpirun
def test_on_one_node_it_tunes_up_to_which_size_arrays_pass_through_segments(tmp_path):
    code, out, err = doctors(2, "--tune", "--largest", "65536", HPCAI_CACHE=str(tmp_path))
    assert code == 0, err
    if not native.is_native():
        assert "nothing to tune" in out
        return
    assert out.count("| bytes | segments | cross-memory attach | MPI | choice |") == 1
    assert out.count("| bytes | segments | cross-memory attach | choice |") == 4
    assert out.count("| 64 KiB |") == 5
    (kept,) = json.loads((tmp_path / "node.json").read_text()).values()
    assert set(kept) == set(staging.Limits._fields)
    assert all(limit in (0, 1 << 14, 1 << 15) or limit >= 1 << 16 for limit in kept.values())
    expected_line = f"through segments up to: {tuning.format_limits(staging.Limits(**kept))}"
    assert expected_line in out
    _, out, _ = doctors(2, HPCAI_CACHE=str(tmp_path))
    assert f"(copied {expected_line})" in out
    _, out, _ = doctors(2, HPCAI_CACHE=str(tmp_path), HPCAI_STAGED_BYTES="3072")
    assert (
        "up to: allreduce 3 KiB, reduce_scatter 3 KiB, allgather 3 KiB, broadcast 3 KiB, alltoall "
        "3 KiB)" in out
    )


@needs_mpirun
def test_it_predicts_step_times_and_refuses_bad_options_once():
    code, out, err = doctors(2, "--compress", "--strategy", "--hidden", "32,16", "--batch", "32")
    assert code == 0, err
    assert out.count("| powersgd:4 |") == out.count("| --strategy diloco:32 |") == 1
    assert out.splitlines()[-1].startswith("advice: ")
    for flags, words in (
        (["--hidden", "32"], "unknown: --hidden 32"),
        (["--compress", "--model", "zip"], "--model: expected one of"),
        (
            ["--compress", "--data", "csv:absent.csv", "--label-column", "y"],
            "there is no file absent.csv",
        ),
    ):
        code, out, err = doctors(2, *flags)
        assert code != 0
        assert err.count(words) == 1, err


WRONG = {
    "below zero": (
        ["--tune", "--largest", "-8"],
        "--largest: expected an integer from 8 to 134,217,728, got '-8'",
    ),
    "too small": (["--tune", "--largest=7"], "expected an integer from 8"),
    "too large": (["--tune", "--largest", "9" * 30], "expected an integer from 8"),
    "a word": (["--tune", "--largest", "much"], "got 'much'"),
    "of nothing": (["--largest", "64"], "--largest bounds what --tune measures"),
    "no option": (["tune"], "unknown: tune"),
    "an abbreviation": (["--tun"], "unknown: --tun (is --tune meant?)"),
    "a value too many": (["--compress=int8"], "--compress: ignored explicit argument 'int8'"),
}


@pytest.mark.parametrize("case", WRONG)
def test_wrong_options_are_refused_in_one_line(capsys, case):
    flags, words = WRONG[case]
    assert doctor.main(flags) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert err.startswith("hpcai.doctor: error: ")
    assert words in err


def test_options_of_training_are_refused_in_one_line(capsys, monkeypatch):
    monkeypatch.setattr(doctor, "report", lambda comm: 0)
    chosen = doctor.DoctorOptions(compress=True)
    threads.run(1, lambda comm: doctor.predict(comm, ["--batch", "-3"], chosen))
    assert capsys.readouterr().err.count("\n") == 1


def test_without_native_kernels_it_says_what_is_slower(monkeypatch):
    monkeypatch.setattr(ops, "is_native", lambda: False)
    assert doctor.kernels() == (f"not built: numpy folds instead, slower ({ops.remedy()})", False)
    node = argparse.Namespace(size=2, has_cross_memory_attach=False, shares_memory=False)
    assert doctor._shared_memory_here(node) == ("needs the native kernels: messages instead", False)


def test_it_names_the_algorithm_that_the_environment_prefers(monkeypatch):
    monkeypatch.setenv("HPCAI_ALGORITHM", "ring")
    assert threads.run(2, doctor.plan) == ["ring, as $HPCAI_ALGORITHM says"] * 2
