"""A model of Slurm 22.05 to 25.11: the answers of scontrol and sacct, a job's variables, and the
GPUs that a step sees.

22.05 and 24.11 were compared with running clusters, except for sacct. The other versions follow
Slurm's release notes and its list of job states, and are otherwise assumed to behave like their
neighbors.
"""

import itertools
from collections.abc import Sequence
from subprocess import CompletedProcess

VERSIONS = ("22.05", "23.02", "23.11", "24.05", "24.11", "25.05", "25.11")

Tasks = dict[str, str]
"""'STATE' or 'STATE CODE:SIGNAL' by the indices of a record of array job 7; the key '' is a job
that is no array.
"""


def passing_states(version: str) -> list[str]:
    """The states that a job can leave again."""
    states = (
        "PENDING RUNNING SUSPENDED COMPLETING STAGE_OUT CONFIGURING RESIZING REQUEUED REQUEUE_FED "
        "REQUEUE_HOLD"
    )
    states += " SPECIAL_EXIT STOPPED REVOKED RESV_DEL_HOLD SIGNALING PREEMPTED NODE_FAIL"
    return states.split() + ["EXPEDITING"] * (version >= "25.11")


class Controller:
    """Replaces subprocess.run.

    Each scontrol gets the next entry of `history`, where None is an outage; the last one repeats.
    """

    def __init__(
        self, history: Sequence[Tasks | None], accounting: Tasks | None = None, cluster: str = ""
    ) -> None:
        self.history = history
        self.accounting = accounting
        self.cluster = cluster
        self.queries = 0

    def __call__(self, command: Sequence[str], **_: object) -> CompletedProcess[str]:
        if command[0] == "sbatch":
            out = f"7;{self.cluster}".rstrip(";")
            error = ""
        elif self.cluster and f"--clusters={self.cluster}" not in command:
            out = ""
            error = "slurm_load_jobs error: Invalid job id specified"
        else:
            out, error = self._scontrol() if command[0] == "scontrol" else self._sacct()
        return CompletedProcess(command, int(bool(error)), out, error)

    def _scontrol(self) -> tuple[str, str]:
        tasks = self.history[min(self.queries, len(self.history) - 1)]
        self.queries += 1
        assert self.queries < 1000, "following does not end"
        if tasks is None:
            return "", "slurm_load_jobs error: Unable to contact slurm controller (connect failure)"
        out = ""
        for indices, result in tasks.items():
            state, _, code = result.partition(" ")
            array = f"ArrayJobId=7 ArrayTaskId={indices} ArrayTaskThrottle=2 " if indices else ""
            out += (
                f"JobId={8 + int(indices) if indices.isdigit() else 7} {array}JobName=x "
                "ArrayJobId=7 ArrayTaskId=0-99\n"
            )
            out += f"   JobState={state} Reason=None Dependency=(null)\n"
            out += f"   Requeue=1 Restarts=0 BatchFlag=1 Reboot=0 ExitCode={code or '0:0'}\n\n"
        return out, "" if out else "slurm_load_jobs error: Invalid job id specified"

    def _sacct(self) -> tuple[str, str]:
        if self.accounting is None:
            return "", "Slurm accounting storage is disabled"
        out = ""
        for indices, result in self.accounting.items():
            state, _, code = result.partition(" ")
            job = f"7_{indices}" if indices.isdigit() else f"7_[{indices}]" if indices else "7"
            out += f"{job}|{state}{' by 1000' * (state == 'CANCELLED')}|{code or '0:0'}\n"
        return out, ""


def compressed(counts: Sequence[int]) -> str:
    """Task counts in Slurm's notation, such as 4(x2),3."""
    runs = [(count, len(list(same))) for count, same in itertools.groupby(counts)]
    return ",".join(f"{count}(x{nodes})" if nodes > 1 else str(count) for count, nodes in runs)


class Allocation:
    """A job with --gpus-per-task=[TYPE:]COUNT.

    Node n has the GPUs from number n on, so that no two nodes have the same list.
    """

    def __init__(self, version: str, tasks: Sequence[int], request: str) -> None:
        self.version = version
        self.tasks = tasks
        self.request = request
        self.per_task = int(request.rpartition(":")[2])
        self.gpus = [
            list(range(node, node + count * self.per_task)) for node, count in enumerate(tasks)
        ]

    def variables(self) -> dict[str, str]:
        """The environment of the batch script."""
        common = {
            "SLURM_NNODES": str(len(self.tasks)),
            "SLURM_NTASKS": str(sum(self.tasks)),
            "SLURM_NTASKS_PER_NODE": str(self.tasks[0]) if len(set(self.tasks)) == 1 else "",
            "SLURM_TASKS_PER_NODE": compressed(self.tasks),
            "SLURM_CPUS_PER_TASK": "2",
            "SLURM_GPUS_ON_NODE": str(len(self.gpus[0])),
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, self.gpus[0])),
        }
        if self.version < "23.11":
            return common | {"SLURM_GPUS_PER_TASK": self.request}
        gpu = f"gres/gpu:{self.request}".rpartition(":")[0]
        sign = ":" if self.version == "23.11" else "="
        binding = f"gres/gpu:per_task:{self.per_task}"
        return common | {
            "SLURM_TRES_PER_TASK": f"cpu{sign}2,{gpu}{sign}{self.per_task}",
            "SLURM_TRES_BIND": binding,
        }

    def visible(
        self, command: Sequence[str], variables: dict[str, str], library: str
    ) -> list[list[int]] | None:
        """CUDA_VISIBLE_DEVICES of the first rank of each node; None if it is not set."""
        of_one_task = [gpus[: self.per_task] for gpus in self.gpus]
        if command[0] == "srun":
            if "--gpu-bind=none" in command:
                return None if self.version == "22.05" else self.gpus
            bound = {"SLURM_GPUS_PER_TASK", "SLURM_TRES_PER_TASK", "SLURM_TRES_BIND"} & set(
                variables
            )
            return of_one_task if bound else self.gpus
        if library == "MPICH" and "CUDA_VISIBLE_DEVICES" in variables:
            return [self.gpus[0]] * len(self.gpus)
        if self.version >= "23.11":
            # the daemons are an external launcher's step, which has all that the job has
            return self.gpus
        first = int(library == "Open MPI")  # the first node that gets a daemon
        step = self.gpus[first:]
        if "SLURM_GPUS_PER_TASK" in variables or not {"SLURM_GPUS_PER_NODE", "SLURM_GPUS"} & set(
            variables
        ):
            return self.gpus[:first] + of_one_task[first:]
        if "SLURM_GPUS_PER_NODE" in variables:
            assert {len(gpus) for gpus in step} == {int(variables["SLURM_GPUS_PER_NODE"])}
        else:
            assert sum(map(len, step)) == int(variables["SLURM_GPUS"])
        return self.gpus
