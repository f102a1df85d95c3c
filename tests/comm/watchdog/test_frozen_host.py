"""A frozen host among 8 network namespaces, under Open MPI."""

import re
import signal

import pytest

from tests.support.command import wait_for
from tests.support.hosts import HOSTS, PER_HOST, job, prefix, signal_all  # noqa: F401

FROZEN = 5

PROGRAM = """
import pathlib, sys, time, numpy as np, hpcai
comm = hpcai.init()
assert len(comm.layout.nodes) == 8
comm.allreduce(np.ones(3))
comm.set_timeout(6)
folder = pathlib.Path(sys.argv[1])
(folder / f"ready{comm.rank}").touch()
while not (folder / "go").exists():
    time.sleep(0.2)
comm.allreduce(np.ones(3))
"""


@pytest.mark.slow
@pytest.mark.open_mpi
def test_one_frozen_host_of_8_is_named_and_no_other(prefix, tmp_path):  # noqa: F811
    program = tmp_path / "program.py"
    log = tmp_path / "errors"
    program.write_text(PROGRAM)
    size = HOSTS * PER_HOST
    with job(prefix, tmp_path, HOSTS, PER_HOST, program, tmp_path) as process:
        wait_for(
            lambda: process.poll() is not None or len(list(tmp_path.glob("ready*"))) == size,
            limit=400,
        )
        assert process.poll() is None, log.read_text()
        signal_all(f"{prefix}-host{FROZEN}", signal.SIGSTOP)
        (tmp_path / "go").touch()
        assert process.wait(200) != 0

    text = log.read_text()
    first = FROZEN * PER_HOST
    last = (FROZEN + 1) * PER_HOST - 1
    frozen = f"ranks {first}{'-' if PER_HOST > 2 else ', '}{last}"
    headline, *lines = re.findall(r"^\[rank 0\] (.*)", text, re.MULTILINE)
    assert text.count("StallError") == 1, text
    assert headline.endswith(f"for {frozen}, which did not come, on host{FROZEN}"), text
    assert lines[0].startswith(
        f"{frozen} on host{FROZEN}: frozen or overloaded: host{FROZEN} takes calls"
    ), text
    assert all(": waiting" in line for line in lines[1:]), text
    assert f"ranks 0-{first - 1}, {last + 1}-{size - 1} on 7 hosts (host[0-4,6-7]): waiting" in text
    assert text.count("kept others waiting") <= 1, text
