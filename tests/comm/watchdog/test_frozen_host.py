"""A frozen host among 8 network namespaces, under Open MPI. Needs root and iproute2.

RANKS_PER_HOST=8 in the environment runs it with 64 ranks.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import uuid

import pytest

from tests.comm.test_two_hosts import refused
from tests.command import MPIRUN, end, end_with_this_process, environment, wait_for

HOSTS = 8
FROZEN = 5
PER_HOST = int(os.environ.get("RANKS_PER_HOST", "2"))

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

AGENT = """#!/bin/bash
# In place of ssh. With a boot ID of its own a host cannot read the states of the other hosts' processes.
while [[ $1 == -* ]]; do shift; done
host=$1; shift
exec ip netns exec "$PREFIX-$host" unshare --uts sh -c \\
    "hostname $host; mount --bind '$FOLDER/$host.boot' /proc/sys/kernel/random/boot_id; $*"
"""


def ip(line):
    return subprocess.run(["ip", *line.split()], check=True, capture_output=True, text=True, timeout=60).stdout


def signal_all(namespace, number):
    """Send a signal to the processes in a namespace of this test."""
    for pid in ip(f"netns pids {namespace}").split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), number)


@pytest.fixture
def prefix(tmp_path):
    """The start of the names of the hosts' namespaces. Their bridge has a namespace too, so their subnet meets no other."""
    if why := refused():
        pytest.skip(why)
    name = f"frozen-{uuid.uuid4().hex[:8]}"
    with contextlib.ExitStack() as stack:

        def add(namespace):
            ip(f"netns add {namespace}")
            stack.callback(ip, f"netns del {namespace}")
            stack.callback(signal_all, namespace, signal.SIGKILL)

        switch = f"{name}-switch"
        add(switch)
        ip(f"-n {switch} link add name switch0 up type bridge")
        for i in range(HOSTS):
            host = f"{name}-host{i}"
            add(host)
            ip(f"-n {switch} link add name port{i} up master switch0 type veth peer name eth0 netns {host}")
            ip(f"-n {host} addr add 10.91.3.{i + 1}/24 dev eth0")
            ip(f"-n {host} link set eth0 up")
            ip(f"-n {host} link set lo up")
            (tmp_path / f"host{i}.boot").write_text(f"{uuid.uuid4()}\n")
        yield name


@pytest.mark.slow
def test_one_frozen_host_of_8_is_named_and_no_other(prefix, tmp_path):
    agent, program, log = tmp_path / "agent", tmp_path / "program.py", tmp_path / "errors"
    agent.write_text(AGENT)
    agent.chmod(0o700)
    program.write_text(PROGRAM)
    size = HOSTS * PER_HOST
    command = [
        *(agent, "host0", "exec", MPIRUN, "--prtemca", "plm_ssh_agent", agent, "--prtemca", "plm_ssh_no_tree_spawn", 1),
        *("--host", ",".join(f"host{i}:{PER_HOST}" for i in range(HOSTS)), "--map-by", f"ppr:{PER_HOST}:node"),
        *("--bind-to", "none", "--mca", "mpi_yield_when_idle", 1, "--mca", "pml", "ob1", "--mca", "btl", "tcp,self,sm"),
        *("--mca", "btl_tcp_if_include", "eth0", "-n", size, sys.executable, program, tmp_path),
    ]
    variables = environment(PREFIX=prefix, FOLDER=str(tmp_path))
    with log.open("w") as file:
        process = subprocess.Popen(list(map(str, command)), stderr=file, env=variables, preexec_fn=end_with_this_process)
    try:
        wait_for(lambda: process.poll() is not None or len(list(tmp_path.glob("ready*"))) == size, limit=400)
        assert process.poll() is None, log.read_text()
        signal_all(f"{prefix}-host{FROZEN}", signal.SIGSTOP)
        (tmp_path / "go").touch()
        assert process.wait(200) != 0
    finally:
        if process.poll() is None:
            end(process)

    text = log.read_text()
    first, last = FROZEN * PER_HOST, (FROZEN + 1) * PER_HOST - 1
    frozen = f"ranks {first}{'-' if PER_HOST > 2 else ', '}{last} on host{FROZEN}"
    headline, *lines = re.findall(r"^\[rank 0\] (.*)", text, re.MULTILINE)
    assert text.count("StallError") == 1, text
    assert headline.endswith(f"for {frozen}, which did not come"), text
    assert lines[0].startswith(f"{frozen}: frozen or overloaded: host{FROZEN} takes calls"), text
    assert all(": waiting" in line for line in lines[1:]), text
    assert f"ranks 0-{first - 1}, {last + 1}-{size - 1} on 7 hosts (host[0-4,6-7]): waiting" in text
    assert text.count("kept others waiting") <= 1, text
