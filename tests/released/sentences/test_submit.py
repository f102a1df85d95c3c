"""Jobs that relied on a sentence of docs/tools/slurm.md. Stand-ins play Slurm and PBS."""

import os
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.support.sentences import TREE, kept_by

STAND_INS = {
    "sbatch": '[[ $1 == --test-only ]] || { cp "${@: -1}" queued; echo 41; }',
    "squeue": "if [[ $* == *%e ]]; then echo $(($(date +%s) + 60)); else echo RUNNING; fi",
    "scontrol": "[[ $1 != requeue ]] || touch requeued",
    "srun": """
        [[ $* != *--mpi=list* && $* != *--overlap* ]] || exit 0
        while [[ $1 == -* ]]; do shift; done
        IFS=, read -ra entries <<< "${SLURM_EXPORT_ENV:-ALL}"
        words=(-i)
        for entry in "${entries[@]}"; do
            case $entry in ALL) words[0]=--;; *=*) words+=("$entry");; esac
        done
        exec env "${words[@]}" "$@"
    """,
    "qsub": 'cp "${@: -1}" next; mv next queued; echo "$HPCAI_RESTARTS" > requeued; echo 41.s',
    "qstat": "printf 'Job Id: 41.s\\n    job_state = R\\n'",
}

TIME_LIMIT = "kill -USR1 $BATCH; sleep 0.3; exit 143"
"""The end of a program in bash that meets its time limit."""

SAVE = 'save() { for name; do sleep 0.05; echo "$name $RANDOM$RANDOM" > "$name"; done; }'

RESUMES = "--restart-args={checkpoint} --checkpoints"


def write(path, text, at=None):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(text.encode())
    path.chmod(0o755)
    if at:
        os.utime(path, (at, at))


class Job:
    """A job in a folder. Its allocations run one by one, when the test says so."""

    def __init__(self, version, folder):
        self.version = version
        self.folder = folder
        self.restarts = 0
        self.log = ""
        for name, text in STAND_INS.items():
            write(folder / "bin" / name, f"#!/bin/bash\n{text}\n")

    def _run(self, line, **variables):
        done = self.version.run(f"PATH=$PWD/bin:$PATH; {line}", self.folder, **variables)
        self.log += done.stdout + done.stderr
        return done.returncode

    def submit(self, words, program=""):
        """`program` becomes ./work. The batch script is kept as `queued`."""
        # MPICH's mpirun may die of SIGPIPE if its program ends at once.
        write(self.folder / "work", f"#!/bin/bash\nsleep 0.2\n{SAVE}\n{program}\n")
        assert self._run(f"hpcai submit {words}") == 0, self.log
        self.restarts = 0

    def allocation(self, **variables):
        """Return "requeued", or else the exit code."""
        (self.folder / "requeued").unlink(missing_ok=True)
        given = {"SLURM_JOB_ID": "41", "SLURM_NNODES": "1", "SLURM_NTASKS_PER_NODE": "1"}
        if "#PBS" in self.read("queued"):
            given = {"PBS_JOBID": "41.s", "PBS_O_WORKDIR": str(self.folder)}
        counter = "HPCAI_RESTARTS" if "PBS_JOBID" in given else "SLURM_RESTART_COUNT"
        given |= {counter: str(self.restarts)} | variables
        code = self._run("cp queued running; BATCH=$$ exec bash running", **given)
        self.restarts += 1
        return "requeued" if (self.folder / "requeued").exists() else code

    def read(self, name):
        path = self.folder / name
        assert path.exists(), self.log
        return path.read_text().strip()

    def resumed_from(self):
        """Return the names that the program has noted in `starts`."""
        return [Path(line).name for line in self.read("starts").split()]


@pytest.fixture
def job(version, tmp_path, clean_environment):
    return Job(version, tmp_path)


def on_tree(version, option):
    """Return an option that only this tree needs, and that the changelog names."""
    return option if version == TREE else ""


@kept_by("0.6.0", "0.7.0")
def test_a_sweep_leaves_the_programs_own_templates_alone(job):
    """0.6 and 0.7, slurm.md: "Your own program gets `--OPTION=VALUE` appended, and must keep its
    tasks' files apart, for example by `SLURM_ARRAY_TASK_ID`"."""
    words = ["--prompt=Solve this {task}:", "--out=out/lr-{lr}", "{{lr}}"]
    job.submit(f"--sweep lr=1e-3,1e-4 -- ./work {shlex.join(words)}", 'printf "%s\\n" "$@" > got')
    assert job.allocation(SLURM_ARRAY_TASK_ID="1") == 0
    assert job.read("got").splitlines() == [*words, "--lr=1e-4"]


@kept_by("0.7.0")
def test_a_task_resumes_from_its_own_checkpoints(job):
    """0.7, slurm.md: "In the pattern and the restart's arguments, `{task}` is the task's index and
    `{lr}` its value of `--sweep lr=...`"."""
    write(job.folder / "lr-2/a.pt", "mine", 1)
    write(job.folder / "lr-1/b.pt", "other", 2)
    options = "--sweep lr=1,2 --checkpoints 'lr-{lr}/*' --restart-args='{task} {lr} {checkpoint}'"
    job.submit(f"{options} -- ./work", 'echo "$@" > got')
    assert job.allocation(SLURM_ARRAY_TASK_ID="1") == 0
    assert job.read("got") == f"--lr=2 1 2 {job.folder}/lr-2/a.pt"


SITES = {
    "notes after return": "export MINE=yes\nreturn\nOld modules (do not load):\n",
    "a pasted line of Windows": "export MINE=yes\necho modules loaded\r\n",
    "an error in the last line": "export MINE=yes\nfi\n",
    "a function around srun": 'srun() { MINE=yes command srun "$@"; }\n',
}


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize("case", SITES)
def test_site_sh_is_sourced(job, case):
    """0.6 and 0.7, slurm.md: "Every batch script sources that file"."""
    write(job.folder / "slurm/site.sh", SITES[case])
    job.submit("--launcher srun -- ./work", "echo $MINE > got")
    assert (job.allocation(), job.read("got")) == (0, "yes")


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize(
    "site, exported, expected",
    [
        ("export SEED=0", "ALL,SEED=3", "3"),
        ("export SEED=0 SLURM_EXPORT_ENV=NONE", "ALL", "unset"),
    ],
    ids=["a value", "site.sh's choice"],
)
def test_the_ranks_get_what_the_user_exports(job, site, exported, expected):
    """0.6 and 0.7, slurm.md: "`--sbatch=--qos=high` ... pass further options to the scheduler", and
    of Slurm's variables: "Set any others that you need in `site.sh`"."""
    write(job.folder / "slurm/site.sh", site)
    job.submit(f"--launcher srun --sbatch=--export={exported} -- ./work", "echo ${SEED-unset} >got")
    assert (job.allocation(SLURM_EXPORT_ENV=exported), job.read("got")) == (0, expected)


@kept_by("0.6.0", "0.7.0")
def test_python_may_have_options_and_a_script_that_only_the_nodes_have(job):
    """0.6 and 0.7, slurm.md: "After `--`, name a script, `-m MODULE` or an executable"."""
    job.submit("-- python -u -X utf8 later.py --check-resume")
    write(job.folder / "later.py", "import sys; open('got', 'w').write(sys.argv[1])")
    assert (job.allocation(), job.read("got")) == (0, "--check-resume")
    assert (job.folder / "runs/python/program.sbatch").exists()


@kept_by("0.7.0")
@pytest.mark.parametrize(
    "names",
    ["T300 T250 T200 T150 T100 T50", "at-2330 at-2350 at-0010 at-0030 at-0050 at-0110"],
    ids=["annealing", "midnight"],
)
def test_numbers_need_not_rise(job, names):
    """0.7, slurm.md: "The newest checkpoint is the one modified last". The second allocation is
    killed, as by the loss of its node."""
    first, second = (" ".join(f"out/{name}" for name in names.split()[at:][:3]) for at in (0, 3))
    program = f"""mkdir -p out; echo $1 >> starts
        case $SLURM_RESTART_COUNT in
        0) save {first}; {TIME_LIMIT};;
        1) save {second}; kill -KILL $BATCH;;
        esac"""
    job.submit(f"{RESUMES} 'out/*' -- ./work", program)
    assert [job.allocation() for _ in range(3)] == ["requeued", -9, 0]
    assert job.resumed_from() == names.split()[2::3]


@kept_by("0.7.0")
def test_directories_take_turns_around_a_frozen_model(job):
    """0.7, slurm.md: "Each match is one checkpoint: a file, a directory or a symlink", and "The
    newest checkpoint is the one modified last"."""
    program = f"""echo $1 >> starts
        slot() {{ mkdir -p out/$1; seq 999 > out/$1/frozen; save out/$1/head; }}
        case $SLURM_RESTART_COUNT in
        0) slot a; slot b; {TIME_LIMIT};;
        1) slot a; {TIME_LIMIT};;
        esac"""
    job.submit(f"{RESUMES} 'out/*' -- ./work", program)
    assert [job.allocation() for _ in range(3)] == ["requeued", "requeued", 0]
    assert job.resumed_from() == ["b", "a"]


@kept_by("0.7.0")
def test_existing_checkpoints_go_by_their_times(job, version):
    """0.7, slurm.md: "Checkpoints that exist when you submit count too". Nothing tells these times
    from those of a copy, after which 0.7 overwrote later checkpoints."""
    write(job.folder / "restart.2", "older", 1)
    write(job.folder / "restart.1", "newer", 2)
    order = on_tree(version, "--checkpoint-order time")
    job.submit(f"{order} {RESUMES} 'restart.*' -- ./work", "echo $1 >> starts")
    assert (job.allocation(), job.resumed_from()) == (0, ["restart.1"])


@kept_by("0.7.0")
@pytest.mark.parametrize(
    "before, newest, option",
    [
        ("restart.2", "restart.1", ""),
        ("state_prev.cpt", "state.cpt", ""),
        ("time-0.5", "time-1.5", ""),
        ("best.pt", "last.pt", "--checkpoint-order time"),
    ],
)
def test_a_truncated_checkpoint_gives_way_to_the_one_before(job, version, before, newest, option):
    """0.7, slurm.md: a restart that fails "takes the checkpoint as truncated, and starts at once
    from the one before"."""
    program = f"""if [[ $1 ]]; then [[ -s $1 ]] && echo $1 >> starts; exit; fi
        mkdir out; save out/{before} out/{newest}; : > out/{newest}; {TIME_LIMIT}"""
    job.submit(f"{on_tree(version, option)} {RESUMES} 'out/*' -- ./work", program)
    assert [job.allocation(), job.allocation()] == ["requeued", 0], job.log
    assert job.resumed_from() == [before]


CATCHES = """
import signal, sys, numpy as np, hpcai
x = np.random.default_rng(0).normal(size=(40, 4))
y = (x[:, 0] > 0).astype(int)
def after_step(values):
    print(values["step"], file=open("steps", "a"))
    if values["step"] == 2:
        signal.raise_signal(signal.SIGUSR1)
try:
    hpcai.fit("mlp", (x, y, x, y), hidden=(4,), batch=4, steps=4, run_dir="model",
              after_step=after_step, resume=sys.argv[-1])
except hpcai.Preempted:
    pass
"""


@kept_by("0.7.0")
@pytest.mark.parametrize(
    "words",
    ["-- fit.py auto", "--checkpoints 'model/checkpoints/*' --restart-args=auto -- fit.py never"],
    ids=["auto", "told to resume"],
)
def test_a_program_that_catches_preempted_is_requeued(job, words):
    """0.7, resume.md: "A job of `hpcai submit` is requeued with any code, since its record says
    that it was preempted"."""
    write(job.folder / "fit.py", CATCHES)
    job.submit(words)
    assert [job.allocation(), job.allocation()] == ["requeued", 0], job.log
    assert job.read("steps").split() == ["1", "2", "3", "4"]


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize("end", [85, 3])
def test_the_exit_code_ends_the_job(job, end):
    """0.6 and 0.7, slurm.md: the job resumes "at most `--max-restarts` times", and "Any other error
    ends the job with its exit code"."""
    job.submit("--max-restarts 1 -- ./work", f"exit $((SLURM_RESTART_COUNT ? {end} : 85))")
    assert [job.allocation(), job.allocation()] == ["requeued", end]


def link_to_mpi(folder, version_text):
    """Build ./solver, which is linked to a library in mpi/lib that gives this version."""
    (folder / "mpi/lib").mkdir(parents=True)
    copy = f'__builtin_strcpy(text, "{version_text}"); return 0;'
    write(folder / "mpi.c", f"int MPI_Get_library_version(char *text, int *size) {{ {copy} }}")
    write(folder / "solver.c", "int main() {}")
    build = "cc -shared -fPIC mpi.c -o mpi/lib/libmpi.so && cc solver.c -o solver -Lmpi/lib "
    flags = "-Wl,--no-as-needed,-rpath,$PWD/mpi/lib -lmpi"
    subprocess.run(build + flags, shell=True, check=True, cwd=folder)


def launcher(name, version_text=""):
    return f'#!/bin/bash\n[[ $1 == --version ]] && echo "{version_text}" || echo {name} > got\n'


@kept_by("0.6.0", "0.7.0")
def test_a_program_with_a_copy_of_pythons_mpi_gets_pythons_mpirun(job):
    """0.6 and 0.7, slurm.md: "The job chooses the launcher that fits Python's MPI library". The
    program brings a library without a launcher, and PATH begins with another MPI."""
    ask = "python -c 'from mpi4py import MPI; print(MPI.get_vendor()[0])'"
    own = job.version.output(ask, job.folder).strip()
    link_to_mpi(job.folder, own)
    write(job.folder / "got", "Python's")
    other = "HYDRA build details" if own == "Open MPI" else "mpirun (Open MPI) 4.1.4"
    write(job.folder / "bin/mpirun", launcher("other", other))
    job.submit("--launcher mpirun -- ./solver")
    job.allocation(HYDRA_RMK="user", HYDRA_LAUNCHER="fork")
    assert (job.read("got"), "./solver  (restarts: 0)" in job.log) == ("Python's", True)


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize("site", ["PATH=$PWD/site:$PATH", 'mpirun() { site/mpirun "$@"; }'])
def test_the_sites_own_mpirun_starts_the_ranks(job, site):
    """0.7, slurm.md: "If it uses another MPI than Python does, choose `--launcher`". The site's
    wrapper does not tell its MPI."""
    link_to_mpi(job.folder, "Open MPI v9")
    write(job.folder / "mpi/bin/mpirun", launcher("bare"))
    write(job.folder / "site/mpirun", launcher("wrapper"))
    write(job.folder / "slurm/site.sh", site)
    job.submit("--launcher mpirun -- ./solver")
    assert (job.allocation(), job.read("got")) == (0, "wrapper")


LOOP = """
import os, signal, numpy as np, hpcai
state = {"sum": np.zeros(1)}
with hpcai.Run("loop", resume="auto") as run:
    run.track(**state)
    for step in run.steps(6):
        state["sum"] += step
        print(step, file=open("steps", "a"))
        if step in (1, 3):
            signal.raise_signal(signal.SIGUSR1)
print(state["sum"][0], file=open("got", "w"))
"""


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize("scheduler", ["slurm", "pbs"])
def test_a_queued_script_goes_on_after_an_upgrade(job, scheduler):
    """0.6 and 0.7, slurm.md: the job "requeues itself and resumes, until the run is done". The
    release writes the script and runs the first allocation."""
    write(job.folder / "loop.py", LOOP)
    job.submit(f"--scheduler {scheduler} -- loop.py")
    assert job.allocation() == "requeued", job.log
    job.version = TREE
    assert [job.allocation(), job.allocation()] == ["requeued", 0], job.log
    assert (job.read("steps").split(), job.read("got")) == (list("012345"), "15.0")


@kept_by("0.6.0", "0.7.0")
def test_a_queued_sweep_of_the_trainer_starts_after_an_upgrade(job):
    """0.6 and 0.7, slurm.md: a sweep is a job array of runs, "each in its own directory"."""
    job.submit("--sweep lr=0.1,0.01 -- --steps 2 --hidden 4 --run-dir runs/sweep")
    job.version = TREE
    assert job.allocation(SLURM_ARRAY_TASK_ID="1") == 0, job.log
    assert [path.parent.name for path in job.folder.glob("runs/sweep/*/checkpoints")] == ["lr=0.01"]


@kept_by("0.7.0")
def test_a_program_with_checkpoints_goes_on_after_an_upgrade(job):
    """0.7, slurm.md: "Every rank gets [the save signal] once", and "One from a later allocation is
    always newer, whatever the nodes' clocks say"."""
    program = """echo $1 >> starts; ((SLURM_RESTART_COUNT < 2)) || exit 0
        name=step-$((SLURM_RESTART_COUNT + 1))0
        trap 'save $name; touch -d @$((9 - SLURM_RESTART_COUNT)) $name; exit' USR2
        kill -USR1 $BATCH; while :; do sleep 0.1; done"""
    job.submit(f"--save-signal USR2 {RESUMES} 'step-*' -- ./work", program)
    assert job.allocation() == "requeued", job.log
    job.version = TREE
    assert [job.allocation(), job.allocation()] == ["requeued", 0], job.log
    assert job.resumed_from() == ["step-10", "step-20"]
