"""A real Slurm on this machine for tests: munge, a controller, and nodes that are processes in
namespaces of their own.

Each node has its own hostname, process ids and /dev/shm, and dies with all its processes when its
first process is killed. All daemons run in the foreground as children of this process and die with
it. Needs root and Debian's slurmctld, slurmd, slurm-client, munge, libpmix2 and
slurm-wlm-basic-plugins.
"""

import contextlib
import glob
import os
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

from tests.support import owned
from tests.support.ports import free_ports

PROGRAMS = ("slurmctld", "slurmd", "munged", "sbatch", "unshare", "setpriv")

SETTINGS = {
    "Slurm has no default for these": (
        "ClusterName=hpcai",
        "SlurmctldHost=localhost(127.0.0.1)",
    ),
    "several clusters run side by side, each with its own port and directory": (
        "SlurmctldPort={port}",
        "AuthInfo=socket={folder}/munge/sock",
        "StateSaveLocation={folder}/state",
        "SlurmdSpoolDir={folder}/spool-%n",
        "SlurmctldPidFile={folder}/slurmctld.pid",
        "SlurmdPidFile={folder}/slurmd-%n.pid",
    ),
    "a failed test prints the logs, which would go to syslog": (
        "SlurmctldLogFile={folder}/slurmctld.log",
        "SlurmdLogFile={folder}/slurmd-%n.log",
    ),
    "a container may not create cgroups": ("ProctrackType=proctrack/linuxproc",),
    "the nodes claim more CPUs than the machine has": ("SlurmdParameters=config_overrides",),
    "jobs share nodes, as by default from Slurm 23.11 on, so that tests run side by side": (
        "SelectType=select/cons_tres",
        "SelectTypeParameters=CR_CPU",
    ),
    "a job starts within a second, not within a minute": (
        "SchedulerParameters=sched_interval=1,bf_interval=1,batch_sched_delay=0",
    ),
    "by default nothing is preempted; here jobs of the partition high preempt those of main": (
        "PreemptType=preempt/partition_prio",
        "PreemptMode={preempt_mode}",
        "PartitionName=main Nodes=ALL Default=YES PriorityTier=1 GraceTime={grace_s}",
        "PartitionName=high Nodes=ALL PriorityTier=10 PreemptMode=OFF",
    ),
}
"""All that differs from Slurm's defaults on each cluster, by its reason.

A setting that eases hpcai's work hides what users meet, so it must be an option of Cluster instead.
"""


def refused():
    """Why there can be no Slurm here, or an empty text."""
    if os.geteuid():
        return "starting a private Slurm needs root"
    if absent := [name for name in PROGRAMS if not shutil.which(name)]:
        return f"not installed: {', '.join(absent)}"
    done = subprocess.run(
        ["unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--mount-proc", "true"]
    )
    return "" if done.returncode == 0 else "namespaces are not allowed here"


def version():
    """Return Slurm's release, such as (22, 5)."""
    printed = subprocess.check_output(["slurmd", "-V"], text=True)
    return tuple(map(int, re.search(r"(\d+)\.(\d+)", printed).groups()))


class Cluster:
    """A started Slurm; `environment` makes sbatch and its like talk to it.

    Args:
        dead_s: after so many seconds of silence a node is down, until it is started again.
        binds: whether srun binds tasks to cores.
        gpus: how many each node claims to have.
        preempt_mode: REQUEUE or CANCEL.
        grace_s: the time between a preemption and the kill.
        preempt_send_user_signal: whether a preemption sends the signal of `sbatch --signal`. By
            default it sends SIGTERM to the tasks, and nothing to the batch script.
        job_requeue: False for a site whose jobs are not requeued unless they ask for it.
    """

    def __init__(
        self,
        nodes=3,
        cpus=4,
        *,
        dead_s=None,
        binds=False,
        gpus=0,
        preempt_mode="REQUEUE",
        grace_s=20,
        preempt_send_user_signal=False,
        job_requeue=True,
    ):
        # Sockets need short paths; on /tmp also when TMPDIR is elsewhere.
        self.folder = owned.folder("slurm", "/tmp")
        self.environment = {"SLURM_CONF": str(self.folder / "slurm.conf")}
        self.nodes = {f"node{i + 1}": None for i in range(nodes)}
        self.others = []
        self.cpus = cpus
        self.gpus = gpus
        self.preempt_mode = preempt_mode
        self.grace_s = grace_s
        options = []
        if dead_s:
            options += [f"SlurmdTimeout={dead_s}", "ReturnToService=2"]
        if binds:
            options.append("TaskPlugin=task/affinity")
        if preempt_send_user_signal:
            options.append("SlurmctldParameters=preempt_send_user_signal")
        if not job_requeue:
            options.append("JobRequeue=0")
        try:
            self._configure(options)
            self._start()
        except BaseException:
            self.close()
            raise

    def _configure(self, options):
        for name in (
            "munge",
            "state",
            "pmix",
            *(f"spool-{n}" for n in self.nodes),
            *(f"pmix-{n}" for n in self.nodes),
        ):
            (self.folder / name).mkdir(mode=0o700)
        self.folder.chmod(0o755)
        (self.folder / "munge").chmod(0o755)
        (self.folder / "munge" / "key").write_bytes(os.urandom(1024))
        (self.folder / "munge" / "key").chmod(0o600)
        hosts = Path("/etc/hosts").read_text() + "".join(
            f"127.0.0.1 {name}\n" for name in self.nodes
        )
        (self.folder / "hosts").write_text(hosts)
        (self.folder / "mpi.conf").write_text(f"PMIxCliTmpDirBase={self.folder}/pmix\n")
        if version() >= (23, 2):  # slurmd loads this plugin even if nothing uses it
            (self.folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
        controller, *ports = free_ports(1 + len(self.nodes))
        values = {
            "port": controller,
            "folder": self.folder,
            "preempt_mode": self.preempt_mode,
            "grace_s": self.grace_s,
        }
        lines = [line.format(**values) for group in SETTINGS.values() for line in group] + options
        if self.gpus:
            lines += ["GresTypes=gpu", f"NodeName=DEFAULT Gres=gpu:{self.gpus}"]
            for gpu in range(self.gpus):  # Slurm wants a device file for each
                (self.folder / f"gpu{gpu}").symlink_to(os.devnull)
            files = f"{self.folder}/gpu[0-{self.gpus - 1}]"
            (self.folder / "gres.conf").write_text(f"Name=gpu File={files}\n")
        for name, port in zip(self.nodes, ports, strict=True):
            lines.append(f"NodeName={name} NodeAddr=127.0.0.1 Port={port} CPUs={self.cpus}")
        (self.folder / "slurm.conf").write_text("\n".join(lines) + "\n")

    def _start(self):
        # Debian's plugin opens a name that its package lacks
        for path in glob.glob("/usr/lib/*/pmix2/lib"):
            if not os.path.exists(f"{path}/libpmix.so"):
                os.symlink("libpmix.so.2", f"{path}/libpmix.so")
        munge = self.folder / "munge"
        files = [f"--{n}-file={munge / n}" for n in ("key", "pid", "log", "seed")]
        self.others.append(
            self._child("munged", "--foreground", "--force", f"--socket={munge / 'sock'}", *files)
        )
        wait_for(lambda: (munge / "sock").exists(), "munge's socket")
        self.others.append(self._child("slurmctld", "-D"))
        for name in self.nodes:
            self.start_node(name)
        wait_for(
            lambda: self.say("sinfo", "-h", "-o", "%t%D").startswith(f"idle{len(self.nodes)}"),
            "idle nodes",
        )

    def _child(self, *command):
        log = (self.folder / f"{command[0]}.out").open("ab")
        with log:
            return subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                env=os.environ | self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

    def start_node(self, name):
        """A slurmd as the second process of new namespaces; whoever kills the first ends all."""
        f = self.folder
        inside = (
            f"hostname {name} && mount --bind {f}/pmix-{name} {f}/pmix && mount --bind {f}/hosts "
            f"/etc/hosts && mount -t tmpfs tmpfs /dev/shm && slurmd -D -N {name}"
        )
        spaces = (
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--mount-proc",
            "--fork",
            "--kill-child=KILL",
        )
        self.nodes[name] = self._child("unshare", *spaces, "sh", "-c", inside)

    def kill_node(self, name):
        """As if its power had failed."""
        self.nodes[name].kill()
        self.nodes[name].wait()

    def run(self, *command, limit=60, env=os.environ, cwd=None):
        """Run one of Slurm's commands, or another in this Slurm's environment."""
        words = [str(word) for word in command]
        return subprocess.run(
            words,
            env=env | self.environment,
            cwd=cwd,
            capture_output=True,
            text=True,
            timeout=limit,
        )

    def say(self, *command, **more):
        """What a command prints, stripped."""
        return self.run(*command, **more).stdout.strip()

    def state(self, job):
        """A job's state as scontrol says it, such as RUNNING; empty if Slurm does not know it."""
        match = re.search(
            r"^ +JobState=(\w+)", self.say("scontrol", "show", "job", str(job)), re.MULTILINE
        )  # names may say so too
        return match[1] if match else ""

    def field(self, job, name):
        """Return a value of `scontrol show job`, such as that of Restarts; empty if there is none."""
        match = re.search(rf"\s{name}=(\S*)", self.say("scontrol", "show", "job", job))
        return match[1] if match else ""

    def preempt(self):
        """Submit a job of higher priority that needs all nodes for a moment; return its number."""
        everything = ("--partition=high", f"--nodes={len(self.nodes)}", "--exclusive")
        return self.say("sbatch", "--parsable", *everything, "--output=/dev/null", "--wrap=true")

    def ends(self, job, limit=120):
        """Wait until a job has ended; returns its state."""
        going = {"", "PENDING", "RUNNING", "SIGNALING", "COMPLETING"}
        return wait_for(
            lambda: (state := self.state(job)) not in going and state,
            lambda: self.about(job),
            limit,
        )

    def about(self, job):
        """All that is known of a job, for a failed test: how Slurm describes it, its output, the
        controller's last words.
        """
        record = self.say("scontrol", "show", "job", str(job))
        output = re.search(r"StdOut=(.+)", record)
        logs = [self.folder / "slurmctld.log", *([Path(output[1])] if output else [])]
        return "\n".join(
            [record, *(f"{log}:\n{log.read_text()[-4000:]}" for log in logs if log.is_file())]
        )

    def starts_again(self, job, limit=120, times=1):
        """Wait until a job is requeued and has started anew, without the two minutes that Slurm may
        hold it.

        But not before its nodes have cleared up and two seconds more: in the second of its end a
        job is not started again ("Job credential revoked"), and under pmi2 a step that follows at
        once on one of the same name fails ("failed to send temp kvs").
        """
        clear = []

        def started():
            record = self.say("scontrol", "-o", "show", "job", str(job))
            state, restarts = (
                re.search(rf"\b{name}=(\w+)", record) for name in ("JobState", "Restarts")
            )
            if (
                state is None
                or restarts is None
                or int(restarts[1]) < times
                or state[1] in ("COMPLETING", "REQUEUED")
            ):
                return False
            number = re.search("JobId=(.+?) ", record)[1]
            alive = [name for name, child in self.nodes.items() if child.poll() is None]
            if state[1] != "PENDING" or any(
                list(self.folder.glob(f"spool-{name}/*[_.]{number}.*")) for name in alive
            ):
                return state[1] != "PENDING"
            clear.append(time.monotonic())
            if clear[-1] - clear[0] > 2:
                self.run("scontrol", "update", f"JobId={job}", "StartTime=now")
            return False

        wait_for(started, f"a restart of job {job}", limit, pause=0.25)

    def close(self):
        """End everything and remove the folder."""
        with contextlib.suppress(Exception):
            self.run("scancel", "--state=PENDING", "--user=root", limit=5)
        for child in (*self.nodes.values(), *reversed(self.others)):
            if child is not None and child.poll() is None:
                child.send_signal(signal.SIGKILL)
        for child in (*self.nodes.values(), *self.others):
            if child is not None:
                child.wait()
        shutil.rmtree(self.folder, ignore_errors=True)


def wait_for(condition, name, limit=120, pause=0.1):
    """Until what() is true; returns it.

    `name` is a text, or a function that tells what is the case instead.
    """
    end = time.monotonic() + limit
    while not (outcome := condition()):
        assert time.monotonic() < end, f"timed out waiting for {name() if callable(name) else name}"
        time.sleep(pause)
    return outcome
