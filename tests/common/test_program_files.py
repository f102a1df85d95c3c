"""Which file `hpcai torch NAME` runs."""

import os
import sysconfig

import pytest

from hpcai.common import program_files
from hpcai.errors import UsageError
from tests.support import command

PLAIN = "#!/usr/bin/env python3\nprint(1)\n"
OF_LONG_PATH = "#!/bin/sh\n'''exec' /long/python \"$0\" \"$@\"\n' '''\nprint(1)\n"


@pytest.fixture(autouse=True)
def commands(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    wrapper = '#!/bin/sh\nexec python train.py "$@"\n'
    command.pretend(monkeypatch, tmp_path / "bin", plain=PLAIN, long=OF_LONG_PATH, wrapper=wrapper)


@pytest.mark.parametrize("name", ["plain", "long"])
def test_a_command_is_found_beside_a_directory_of_its_name(tmp_path, name):
    (tmp_path / name).mkdir()
    assert program_files.find(name) == str(tmp_path / "bin" / name)


def test_a_file_comes_first_unless_a_command_is_asked_for(tmp_path):
    (tmp_path / "plain").touch()
    assert program_files.find("plain") == "plain"
    assert program_files.find("plain", prefers_command=True) == str(tmp_path / "bin/plain")


@pytest.mark.parametrize("shims", [{}, {"pytest": "#!/bin/sh\nexec pyenv exec pytest"}])
def test_the_environment_need_not_be_active(monkeypatch, tmp_path, shims):
    monkeypatch.setenv("PATH", "")
    command.pretend(monkeypatch, tmp_path / "shims", **shims)
    assert program_files.find("pytest") == os.path.join(sysconfig.get_path("scripts"), "pytest")


@pytest.mark.parametrize(
    "name, phrase",
    [("wrapper", "shell script"), ("sh", "binary"), ("none", "not on PATH"), ("", "not on PATH")],
)
def test_what_python_cannot_run_is_refused(name, phrase):
    with pytest.raises(UsageError, match=phrase):
        program_files.find(name)
