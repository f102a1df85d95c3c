"""Faults injected into the ranks of a real run: kill, freeze (and perhaps thaw later), or cut
connections.

See torture.py.
"""

import contextlib
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import NamedTuple

from hpcai.comm.launch import host
from tests.support.command import children

NEW_S = 5.0


class Strike(NamedTuple):
    """The time of the last hit on a training rank, the number of training ranks hit, and the number
    of spare ranks hit.
    """

    at: float
    struck: int
    beside: int
    victims: tuple[tuple[int, str], ...] = ()
    """PID and start time of each frozen process."""
    thawed: float | None = None
    """When the victims are thawed, by time.monotonic()."""


def chosen(process, rng, count, training, spares, first=False):
    """Choose `count` of the `training` ranks, and sometimes a spare rank, leaving at least one
    training rank.

    Return the victims and those victims that train. first: include the first rank. Ranks that are
    already frozen do not count.
    """
    able = [pid for pid in children(process) if state((pid, host.started(pid))) not in ("T", "t")]
    ranks = sorted(able, key=rank_of) if spares else sorted(able)
    ranks, waiting = ranks[:training], ranks[training:]
    victims = rng.sample(ranks, min(count, len(ranks) - 1)) if ranks else []
    if first and victims and ranks[0] not in victims:
        victims[0] = ranks[0]
    if waiting and rng.random() < 0.2:
        victims.insert(rng.randrange(len(victims) + 1), rng.choice(waiting))
    left = [pid for pid in ranks if pid not in victims]
    if victims and not spares and all(is_new(pid) for pid in left):
        # and may not be a rank yet: then nobody would be left
        victims[victims.index(min(victims))] = left[0]
    return victims, [pid for pid in victims if pid in ranks]


def kill(victims, train, rng):
    """SIGKILL them, at once or a moment apart."""
    struck = 0
    beside = 0
    at = time.time()
    for victim in victims:
        with contextlib.suppress(ProcessLookupError):  # the run has ended
            os.kill(victim, signal.SIGKILL)
            struck, beside = struck + (victim in train), beside + (victim not in train)
            at = time.time() if victim in train else at
        time.sleep(rng.choice([0, rng.uniform(0, 0.05)]))
    return Strike(at, struck, beside)


def freeze(victims, train, rng, thaw_s):
    """SIGSTOP them, at once or a moment apart, and SIGCONT them after so many seconds, if that is
    not None.
    """
    struck = []
    at = time.time()
    for victim in victims:
        began = host.started(victim)
        with contextlib.suppress(ProcessLookupError):
            os.kill(victim, signal.SIGSTOP)
            struck.append((victim, began))
            at = time.time() if victim in train else at
        time.sleep(rng.choice([0, rng.uniform(0, 0.05)]))
    thawed = None if thaw_s is None else time.monotonic() + thaw_s
    if thaw_s is not None:
        timer = threading.Timer(thaw_s, thaw, (struck,))
        timer.daemon = True
        timer.start()
    of_those = sum(victim in train for victim, _ in struck)
    return Strike(at, of_those, len(struck) - of_those, tuple(struck), thawed)


def cut(victims, train, ranks):
    """Break all connections from the victims to other ranks, like a firewall that has forgotten
    them.

    Needs root.
    """
    listing = subprocess.run(
        ["ss", "-tnpH", "state", "established"], capture_output=True, text=True, check=True
    ).stdout
    owners = {
        tuple(ends): int(pid)
        for *ends, pid in re.findall(r"(\S+):(\d+) +(\S+):(\d+) +users:.*pid=(\d+)", listing)
    }
    for (here, port, peer, peer_port), pid in owners.items():
        if pid in victims and owners.get((peer, peer_port, here, port)) in ranks:
            chosen = [
                "src",
                here,
                "sport",
                "=",
                f":{port}",
                "dst",
                peer,
                "dport",
                "=",
                f":{peer_port}",
            ]
            subprocess.run(["ss", "-K", "-tn", *chosen], stdout=subprocess.DEVNULL, check=True)
    training = sum(victim in train for victim in victims)
    return Strike(time.time(), training, len(victims) - training)


def thaw(victims):
    for pid, began in victims:
        with contextlib.suppress(ProcessLookupError):
            if host.started(pid) == began:
                os.kill(pid, signal.SIGCONT)


def state(victim):
    """Return the kernel's letter for a process; empty if it has ended."""
    pid, began = victim
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        return fields[0] if fields[19] == began and fields[0] not in "ZX" else ""
    return ""


def rank_of(pid):
    """Return the launcher's rank of a process. The lowest living ranks train."""
    with contextlib.suppress(OSError):
        match = re.search(rb"OMPI_COMM_WORLD_RANK=(\d+)", Path(f"/proc/{pid}/environ").read_bytes())
        return int(match[1]) if match else -1
    return -1


def is_new(pid):
    """Return whether a process was started in the last seconds."""
    up_s = float(Path("/proc/uptime").read_text().split()[0])
    return up_s - int(host.started(pid) or 0) / os.sysconf("SC_CLK_TCK") < NEW_S
