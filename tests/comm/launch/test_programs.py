"""The programs of a job, from the launcher's variables and command line."""

import os
from pathlib import Path

import pytest

from hpcai.comm.launch import programs
from hpcai.comm.launch.launcher import HYDRA, Launch
from hpcai.errors import UsageError


@pytest.mark.parametrize(
    "line, expected",
    [
        ("-n 4 python train.py -n 8", [(4, "train")]),
        ("python train.py", [(0, "train")]),
        ("-n all ./a -n 2", [(0, "a")]),
        ("-n 2 -l -x Y ./a : -n 1 -l /bin/sh : -n 3 -l", [(2, "a"), (1, "sh"), (3, "")]),
        ("-n 2 python a.py -c 3 : -n 1 python -i", [(2, "a"), (1, "python")]),
        (
            "--bind-to none -np 1 python3.11 -u a/learner.py : -np 10 ./solver -n 3",
            [(1, "learner"), (10, "solver")],
        ),
        (
            "-ppn 2 -n 2 -host a -env X 1 -env Y=2 ./a : --n 3 -x Z --oversubscribe /bin/sh b",
            [(2, "a"), (3, "sh")],
        ),
        ("-n 1 python -c pass : ./solver", [(1, "python"), (0, "solver")]),
    ],
)
def test_a_command_line_gives_sizes_and_names(line, expected):
    assert programs.parse(line.split(), Path()) == expected


def test_a_file_of_programs_is_read_from_the_launchers_folder(tmp_path):
    (tmp_path / "job").write_text(
        "# the learner\n-n 2 python learner.py\n\n-n 6 ./solver  # : six\n"
    )
    assert programs.parse(["-configfile", "job"], tmp_path) == [(2, "learner"), (6, "solver")]


@pytest.mark.parametrize(
    "commands, variables, expected",
    [
        ([], {}, None),
        ([(0, "a")], {}, [("a", range(5))]),
        ([(2, "a"), (3, "b")], {}, [("a", range(2)), ("b", range(2, 5))]),
        ([(2, "a"), (2, "b")], {}, None),  # the launcher of another job, as for spawned ranks
        ([(5, "a"), (0, "b")], {}, None),
        ([], {"OMPI_APP_CTX_NUM_PROCS": "1 4"}, [("", range(1)), ("", range(1, 5))]),
        ([(0, "a")], {"HPCAI_PROGRAM_SIZES": "4,1"}, [("", range(4)), ("", range(4, 5))]),
    ],
)
def test_sizes_count_only_if_they_add_up(monkeypatch, commands, variables, expected):
    monkeypatch.setattr(programs, "_launcher_commands", lambda size: commands)
    assert programs.launched(5, variables) == expected


@pytest.mark.parametrize(
    "text, words",
    [("1,3", "add up to the job's size, 5"), ("1;4", "such as 1,10"), ("0,5", "such as 1,10")],
)
def test_wrong_sizes_are_refused(text, words):
    with pytest.raises(UsageError, match=words):
        programs.launched(5, {"HPCAI_PROGRAM_SIZES": text})


@pytest.mark.parametrize(
    "arguments", [[], ["-configfile", "absent"]], ids=["the launcher", "its file"]
)
def test_no_programs_are_known_if_the_launcher_or_its_file_is_gone(monkeypatch, arguments):
    beyond_pid_max = 2**22 + 1
    monkeypatch.setattr(programs.host, "ancestors", lambda pid: [beyond_pid_max])
    monkeypatch.setattr(programs.host, "name", lambda pid: "mpiexec")
    if arguments:
        monkeypatch.setattr(programs.processes, "words", lambda pid, name: ["mpiexec", *arguments])
    assert programs.launched(5, {}) is None


@pytest.mark.parametrize(
    "launcher, lines, expected",
    [
        (HYDRA.name, ["7 mpiexec -n 5 a", "8 mpiexec -n 5 b", "7 sh -n 5 c"], [(5, "a")]),
        (HYDRA.name, ["7 mpiexec a", "7 mpiexec -n 4 b"], [(0, "a")]),
        (HYDRA.name, ["7 mpiexec a", "7 mpiexec b"], []),
        ("srun", ["7 mpiexec a"], []),
    ],
)
def test_under_slurm_the_jobs_only_fitting_launcher_counts(monkeypatch, launcher, lines, expected):
    """Each line has a process's Slurm job and its command."""
    files = [
        {"environ": [f"SLURM_JOB_ID={job}"], "cmdline": words}
        for job, *words in map(str.split, lines)
    ]
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(programs, "launch", lambda: Launch(launcher, 0, 5, 5))
    monkeypatch.setattr(programs.processes, "words", lambda pid, name: files[pid][name])
    monkeypatch.setattr(programs.host, "ancestors", lambda pid: [])
    monkeypatch.setattr(programs.host, "name", lambda pid: files[pid]["cmdline"][0])
    monkeypatch.setattr(os, "listdir", lambda path: ["self", *map(str, range(len(files)))])
    assert programs._launcher_commands(5) == expected


def test_ranks_with_the_same_name_are_a_range_if_they_can_be():
    found = programs.by_name(programs.Program("", range(2, 8)), "abbbac")
    assert found == [("a", (2, 6)), ("b", range(3, 6)), ("c", range(7, 8))]
