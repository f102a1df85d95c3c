"""The programs of a job, from the launcher's variables and command line."""

from pathlib import Path

import pytest

from hpcai.comm.launch import programs
from hpcai.errors import UsageError


@pytest.mark.parametrize(
    "line, expected",
    [
        ("-n 4 python train.py -n 8", [(4, "train")]),
        ("python train.py", [(0, "train")]),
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
        monkeypatch.setattr(programs, "_words", lambda pid, name: ["mpiexec", *arguments])
    assert programs.launched(5, {}) is None
