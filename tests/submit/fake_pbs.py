"""Stand-ins for PBS's qsub, qstat, qdel and qsig, and for the mpiexec of PALS.

No real one was at hand.

They follow OpenPBS's manual pages and the options of HPE's mpiexec, and really run scripts and
ranks:

- qsub reads #PBS lines up to the first command; its command line wins. Only -V passes variables on.
- A job starts in the home folder, in a session of its own, with OMP_NUM_THREADS set to ncpus.
- A shell without traps reads the script's path from a pipe. When that shell ends, the session is
  killed, unless PBS has sent TERM. qsig signals the whole session.
- qdel, the walltime and preemption send TERM to all processes of that session, and KILL later.
- qstat -f breaks long lines, and shows a finished job only with -x and job history.
- mpiexec passes signals on to its ranks, which MPICH's launcher starts on this machine.

Run as `python fake_pbs.py FOLDER COMMAND ARGUMENTS`; the server's state is in FOLDER.
"""

import argparse
import contextlib
import ctypes
import fcntl
import getopt
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

SERVER = "pbs01.a-long-name-that-makes-qstat-break-its-lines.test"
KILL_DELAY_S = 60
"""PBS's default is 10; a loaded machine needs longer for a checkpoint."""

QSUB_OPTIONS = "a:A:e:hj:J:k:l:m:M:N:o:q:r:S:v:VW:"


class Server:
    """The server's state: a folder for each job, and files that switch behavior on."""

    def __init__(self, folder):
        self.folder = Path(folder)

    def install(self):
        """Write the commands into FOLDER/bin, and mpiexec into FOLDER/pals/bin."""
        for name in ("bin/qsub", "bin/qstat", "bin/qdel", "bin/qsig", "pals/bin/mpiexec"):
            path = self.folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            command = shlex.join([sys.executable, "-IS", __file__, str(self.folder), path.name])
            path.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            path.chmod(0o700)
        (self.folder / "jobs").mkdir()

    def path(self, job):
        return self.folder / "jobs" / job.partition(".")[0]

    def jobs(self):
        return sorted(path.parent.name for path in self.folder.glob("jobs/*/attributes"))

    def attributes(self, job):
        return json.loads((self.path(job) / "attributes").read_text())

    def update(self, job, **changes):
        path = self.path(job) / "attributes"
        old = self.attributes(job) if path.exists() else {}
        path.with_suffix(".new").write_text(json.dumps(old | changes))
        path.with_suffix(".new").replace(path)

    def order(self, job, what):
        """Tell a job's MoM to delete, preempt, kill, or send USR1 or URG."""
        (self.path(job) / what).touch()

    def close(self):
        """Kill all jobs, and wait for their ends."""
        (self.folder / "closed").touch()
        end = time.monotonic() + 30
        while (
            any(self.attributes(job)["job_state"] != "F" for job in self.jobs())
            and time.monotonic() < end
        ):
            time.sleep(0.05)


def read_options(words, options):
    pairs, rest = getopt.getopt(words, QSUB_OPTIONS)
    for flag, value in pairs:
        if flag in ("-l", "-W"):
            options.update(entry.split("=", 1) for entry in value.split(","))
        else:
            options[flag] = value
    return rest


def qsub(server, words):
    given = {}
    (path,) = read_options(words, given)
    text = Path(path).read_text()
    options = {}
    for line in text.splitlines():
        if line.startswith("#PBS"):
            assert not read_options(shlex.split(line[4:]), options), (
                f"qsub: directive error: {line}"
            )
        elif line.strip() and not line.startswith("#"):
            break
    options |= given
    if (server.folder / "mandatory").exists() and not {"-A", "filesystems"} <= options.keys():
        sys.exit("qsub: Resource: filesystems is required to be set.")
    if (server.folder / "full").exists():
        sys.exit("qsub: would exceed queue generic's per-user limit")

    with (server.folder / "count").open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(".")
        file.flush()
        number = file.tell()
    indices = [None]
    if "-J" in options:
        first, last = map(int, options["-J"].partition("%")[0].split("-"))
        if first >= last or options.get("-r") != "y":
            sys.exit("qsub: illegal -J value")
        indices = range(first, last + 1)
    for index in indices:
        queue_job(
            server, f"{number}" if index is None else f"{number}[{index}]", index, text, options
        )
    print(f"{number}{'[]' if '-J' in options else ''}.{SERVER}")


def queue_job(server, job, index, text, options):
    folder = server.path(job)
    folder.mkdir()
    (folder / "script").write_text(text)
    (folder / "script").chmod(0o700)
    count, *resources = options["select"].split(":")
    chunk = dict(resource.split("=") for resource in resources)
    hosts = ["localhost"] if count == "1" else [f"node{node}" for node in range(int(count))]
    (folder / "nodes").write_text(
        "".join(f"{host}\n" * int(chunk.get("mpiprocs", 1)) for host in hosts)
    )
    variables = (
        dict(os.environ) if "-V" in options else {"PATH": f"{server.folder}/bin:/usr/bin:/bin"}
    )
    variables |= {
        "PBS_JOBID": f"{job}.{SERVER}",
        "PBS_O_WORKDIR": os.getcwd(),
        "PBS_O_QUEUE": options.get("-q", "workq"),
        "PBS_NODEFILE": str(folder / "nodes"),
        "NCPUS": chunk.get("ncpus", "1"),
        "OMP_NUM_THREADS": chunk.get("ncpus", "1"),
    }
    if index is not None:
        variables["PBS_ARRAY_INDEX"] = str(index)
    listed = {
        f"Resource_List.{name}": options[name]
        for name in ("select", "place", "walltime", "filesystems")
        if name in options
    }
    named = {
        name: options[flag]
        for name, flag in (("Job_Name", "-N"), ("Account_Name", "-A"))
        if flag in options
    }
    server.update(
        job, job_state="Q", run_count=0, options=options, variables=variables, **listed, **named
    )
    with (folder / "mom.log").open("w") as log:
        command = [sys.executable, "-IS", __file__, server.folder, "mom", job]
        subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


def signal_session(session, number):
    """Return whether the session had a living process."""
    is_alive = False
    for entry in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if os.getsid(int(entry)) == session:
                is_alive |= os.path.exists(f"/proc/{entry}/exe")
                os.kill(int(entry), number)
    return is_alive


def mom(server, words):
    """Run a job, and again after each preemption."""
    (job,) = words
    # a job does not inherit the state of qsub's caller
    for number in (signal.SIGUSR1, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    while (status := run_once(server, job)) is None:
        server.update(job, job_state="Q")
    server.update(job, job_state="F", Exit_status=status)


def run_once(server, job):
    folder = server.path(job)
    attributes = server.attributes(job)
    server.update(job, job_state="R", run_count=attributes["run_count"] + 1)
    hours, minutes, seconds = map(int, attributes["Resource_List.walltime"].split(":"))
    deadline = time.monotonic() + 3600 * hours + 60 * minutes + seconds
    shell = subprocess.Popen(
        ["bash"],
        stdin=subprocess.PIPE,
        env=attributes["variables"],
        cwd="/",
        start_new_session=True,
    )
    with shell.stdin:
        shell.stdin.write(f"{shlex.quote(str(folder / 'script'))}\n".encode())
    ending = None
    while shell.poll() is None or (ending and signal_session(shell.pid, 0)):
        time.sleep(0.05)
        orders = [
            name
            for name in ("USR1", "URG", "delete", "preempt", "kill")
            if (folder / name).exists()
        ]
        for name in orders:
            (folder / name).unlink()
        is_late = time.monotonic() > deadline
        if "kill" in orders or (server.folder / "closed").exists() or (ending and is_late):
            signal_session(shell.pid, signal.SIGKILL)
        elif orders in (["USR1"], ["URG"]):
            signal_session(shell.pid, signal.Signals[f"SIG{orders[0]}"])
        elif orders or is_late:
            ending = orders[0] if orders else "walltime"
            deadline = time.monotonic() + KILL_DELAY_S
            signal_session(shell.pid, signal.SIGTERM)
    signal_session(shell.pid, signal.SIGKILL)
    if ending == "preempt" and attributes["options"].get("-r") == "y":
        return None
    return shell.returncode if shell.returncode >= 0 else 256 - shell.returncode


def qstat(server, words):
    flags = [word for word in words if word.startswith("-")]
    if "-x" in flags and not (server.folder / "history").exists():
        sys.exit("qstat: PBS is not configured to maintain job history")
    errors = []
    for job in words[len(flags) :]:
        attributes = server.attributes(job) if server.path(job).exists() else None
        if attributes is None or (attributes["job_state"] == "F" and "-x" not in flags):
            errors.append(f"qstat: Unknown Job Id {job}")
            continue
        print(f"Job Id: {job}")
        for name in attributes.keys() - {"options", "variables"}:
            line = f"    {name} = {attributes[name]}"
            print("\n\t".join(line[start : start + 40] for start in range(0, len(line), 40)))
        print()
    sys.exit("\n".join(errors) or 0)


def mpiexec(server, words):
    parser = argparse.ArgumentParser("mpiexec", allow_abbrev=False)
    parser.add_argument("-n", type=int, required=True)
    parser.add_argument("--ppn", type=int)
    parser.add_argument("--depth", "-d", type=int, default=1)
    parser.add_argument("--cpu-bind", choices=["none", "depth", "core"], default="none")
    # a copy of Python has no environment
    parser.add_argument("--no-transfer", action="store_true", required=True)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    args = parser.parse_args(words)
    hosts = set(Path(os.environ["PBS_NODEFILE"]).read_text().split())
    assert args.n == args.ppn * len(hosts), "mpiexec: the ranks do not fit the nodes"
    binding = [] if args.cpu_bind == "none" else ["-bind-to", f"core:{args.depth}"]
    variables = {name: value for name, value in os.environ.items() if name != "PBS_NODEFILE"}
    hydra = subprocess.Popen(
        [
            Path(sys.executable).with_name("mpirun"),
            "-launcher",
            "fork",
            "-n",
            str(args.n),
            *binding,
            *args.command,
        ],
        env=variables,
        start_new_session=True,  # the ranks are children of PALS's daemon, not of the job
        preexec_fn=lambda: ctypes.CDLL(None).prctl(1, signal.SIGTERM),  # PR_SET_PDEATHSIG
    )

    def forward(number, _frame):
        for proxy in children(hydra.pid):
            for rank in children(proxy):
                os.kill(rank, number)

    for number in (signal.SIGUSR1, signal.SIGTERM):
        signal.signal(number, forward)
    sys.exit(hydra.wait())


def children(pid):
    with contextlib.suppress(OSError):
        return [
            int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        ]
    return []


COMMANDS = {
    "qsub": qsub,
    "qstat": qstat,
    "qdel": lambda server, words: server.order(words[-1], "delete"),
    "qsig": lambda server, words: server.order(words[-1], words[1].removeprefix("SIG")),
    "mom": mom,
    "mpiexec": mpiexec,
}

if __name__ == "__main__":
    COMMANDS[sys.argv[2]](Server(sys.argv[1]), sys.argv[3:])
