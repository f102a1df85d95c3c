"""Jobs of Open MPI on 8 hosts that are network namespaces. They need root and iproute2."""

import contextlib
import os
import signal
import subprocess
import sys
import uuid

import pytest

from tests.support.comm.two_hosts import refused
from tests.support.command import MPIRUN, end, environment
from tests.support.tied import tied

HOSTS = 8

PER_HOST = int(os.environ.get("RANKS_PER_HOST", "2"))
"""`make many-hosts` sets 8."""

AGENT = """#!/bin/bash
# In place of ssh. With a boot ID of its own a host cannot read the states of the other hosts' processes.
while [[ $1 == -* ]]; do shift; done
host=$1; shift
exec ip netns exec "$PREFIX-$host" unshare --uts sh -c \\
    "hostname $host; mount --bind '$FOLDER/$host.boot' /proc/sys/kernel/random/boot_id; $*"
"""


def ip(line):
    return subprocess.run(
        ["ip", *line.split()], check=True, capture_output=True, text=True, timeout=60
    ).stdout


def signal_all(namespace, number):
    """Send a signal to the processes in a namespace of this test."""
    for pid in ip(f"netns pids {namespace}").split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), number)


@pytest.fixture
def prefix(tmp_path):
    """The start of the names of the hosts' namespaces.

    Their bridge has a namespace too, so their subnet meets no other.
    """
    if why := refused():
        pytest.skip(why)
    name = f"hosts-{uuid.uuid4().hex[:8]}"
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
            ip(
                f"-n {switch} link add name port{i} up master switch0 type veth peer name eth0 "
                f"netns {host}"
            )
            ip(f"-n {host} addr add 10.91.3.{i + 1}/24 dev eth0")
            ip(f"-n {host} link set eth0 up")
            ip(f"-n {host} link set lo up")
            (tmp_path / f"host{i}.boot").write_text(f"{uuid.uuid4()}\n")
        yield name


@contextlib.contextmanager
def job(prefix, folder, hosts, per_host, *arguments):
    """Start Python with these arguments on the first hosts, and yield mpirun's process.

    Its stderr goes to FOLDER/errors.
    """
    agent = folder / "agent"
    agent.write_text(AGENT)
    agent.chmod(0o700)
    command = [
        *(
            agent,
            "host0",
            "exec",
            MPIRUN,
            "--prtemca",
            "plm_ssh_agent",
            agent,
            "--prtemca",
            "plm_ssh_no_tree_spawn",
            1,
        ),
        *(
            "--host",
            ",".join(f"host{i}:{per_host}" for i in range(hosts)),
            "--map-by",
            f"ppr:{per_host}:node",
        ),
        *(
            "--bind-to",
            "none",
            "--mca",
            "mpi_yield_when_idle",
            1,
            "--mca",
            "pml",
            "ob1",
            "--mca",
            "btl",
            "tcp,self,sm",
        ),
        *(
            "--mca",
            "btl_tcp_if_include",
            "eth0",
            "-n",
            hosts * per_host,
            sys.executable,
            *arguments,
        ),
    ]
    variables = environment(PREFIX=prefix, FOLDER=str(folder))
    with (folder / "errors").open("w") as file:
        process = subprocess.Popen(tied(command), stderr=file, env=variables)
    try:
        yield process
    finally:
        if process.poll() is None:
            end(process)
