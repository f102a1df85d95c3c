"""What comm/transport/test_two_hosts.py shares with other tests."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.command import OPEN_MPI, environment
from tests.support.tied import tied

SCRIPT = Path(__file__).parents[3] / "bench" / "two_hosts.sh"


def refused():
    return lacks_namespaces() if OPEN_MPI else "needs Open MPI"


def lacks_namespaces():
    if os.geteuid() or not shutil.which("ip") or not shutil.which("tc"):
        return "needs root and iproute2"
    probe = subprocess.run(
        [
            "unshare",
            "--net",
            "--uts",
            "ip",
            "link",
            "add",
            "hp0",
            "type",
            "veth",
            "peer",
            "name",
            "hp1",
        ]
    )
    return "" if probe.returncode == 0 else "network namespaces are not allowed here"


def across(per_host, *command, **variables):
    """Run a command on two hosts; returns what it printed."""
    process = started(per_host, *command, LIMIT_S="200", **variables)
    out, err = process.communicate(timeout=250)
    assert process.returncode == 0, out + err
    assert not namespaces(process)
    return out


def started(per_host, *command, **variables):
    command = ["bash", SCRIPT, "1gbit", str(per_host), sys.executable, *map(str, command)]
    return subprocess.Popen(
        tied(command),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(**variables),
    )


def namespaces(process):
    """Those of this process of the script, not of others, which may run beside."""
    return list(Path("/run/netns").glob(f"hpcai-{process.pid}-*"))
