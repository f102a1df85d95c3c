"""Jobs from the command `hpcai submit` through all their allocations. Stand-ins play Slurm."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pages import with_this_python
from tests.support.tied import tied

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

    def __init__(self, folder):
        self.folder = folder
        self.restarts = 0
        self.log = ""
        for name, text in STAND_INS.items():
            write(folder / "bin" / name, f"#!/bin/bash\n{text}\n")

    def _run(self, line, **variables):
        words = tied(["bash", "-euc", f"PATH=$PWD/bin:$PATH; {line}"])
        done = subprocess.run(
            words,
            cwd=self.folder,
            env=with_this_python() | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
        )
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
        given |= {"SLURM_RESTART_COUNT": str(self.restarts)} | variables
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
def job(tmp_path, clean_environment):
    return Job(tmp_path)


def test_a_sweep_leaves_the_programs_own_templates_alone(job):
    words = ["--prompt=Solve this {task}:", "--out=out/lr-{lr}", "{{lr}}"]
    job.submit(
        f"--sweep lr=1e-3,1e-4 --no-fill-command -- ./work {shlex.join(words)}",
        'printf "%s\\n" "$@" > got',
    )
    assert job.allocation(SLURM_ARRAY_TASK_ID="1") == 0
    assert job.read("got").splitlines() == [*words, "--lr=1e-4"]


SITES = {
    "a return": "export MINE=yes\nreturn\nexport MINE=no\n",
    "a function around srun": 'srun() { MINE=yes command srun "$@"; }\n',
}


@pytest.mark.parametrize("case", SITES)
def test_site_sh_is_sourced(job, case):
    write(job.folder / "slurm/site.sh", SITES[case])
    job.submit("--launcher srun -- ./work", "echo $MINE > got")
    assert (job.allocation(), job.read("got")) == (0, "yes")


@pytest.mark.parametrize(
    "site, exported, expected",
    [
        ("export SEED=0", "ALL,SEED=3", "3"),
        ("export SEED=0 SLURM_EXPORT_ENV=NONE", "ALL", "unset"),
    ],
    ids=["a value", "site.sh's choice"],
)
def test_the_ranks_get_what_the_user_exports(job, site, exported, expected):
    write(job.folder / "slurm/site.sh", site)
    job.submit(f"--launcher srun --sbatch=--export={exported} -- ./work", "echo ${SEED-unset} >got")
    assert (job.allocation(SLURM_EXPORT_ENV=exported), job.read("got")) == (0, expected)


def test_python_may_have_options_and_a_script_that_only_the_nodes_have(job):
    job.submit("-- python -u -X utf8 later.py --check-resume")
    write(job.folder / "later.py", "import sys; open('got', 'w').write(sys.argv[1])")
    assert (job.allocation(), job.read("got")) == (0, "--check-resume")
    assert (job.folder / "runs/python/program.sbatch").exists()


@pytest.mark.parametrize(
    "names",
    ["T300 T250 T200 T150 T100 T50", "at-2330 at-2350 at-0010 at-0030 at-0050 at-0110"],
    ids=["annealing", "midnight"],
)
def test_numbers_need_not_rise(job, names):
    """The second allocation is killed, as by the loss of its node."""
    first, second = (" ".join(f"out/{name}" for name in names.split()[at:][:3]) for at in (0, 3))
    program = f"""mkdir -p out; echo $1 >> starts
        case $SLURM_RESTART_COUNT in
        0) save {first}; {TIME_LIMIT};;
        1) save {second}; kill -KILL $BATCH;;
        esac"""
    job.submit(f"{RESUMES} 'out/*' -- ./work", program)
    assert [job.allocation() for _ in range(3)] == ["requeued", -9, 0]
    assert job.resumed_from() == names.split()[2::3]


def test_directories_take_turns_around_a_frozen_model(job):
    program = f"""echo $1 >> starts
        slot() {{ mkdir -p out/$1; seq 999 > out/$1/frozen; save out/$1/head; }}
        case $SLURM_RESTART_COUNT in
        0) slot a; slot b; {TIME_LIMIT};;
        1) slot a; {TIME_LIMIT};;
        esac"""
    job.submit(f"{RESUMES} 'out/*' -- ./work", program)
    assert [job.allocation() for _ in range(3)] == ["requeued", "requeued", 0]
    assert job.resumed_from() == ["b", "a"]


@pytest.mark.parametrize(
    "before, newest, option",
    [
        ("restart.2", "restart.1", ""),
        ("state_prev.cpt", "state.cpt", ""),
        ("time-0.5", "time-1.5", ""),
        ("best.pt", "last.pt", "--checkpoint-order time"),
    ],
)
def test_a_truncated_checkpoint_gives_way_to_the_one_before(job, before, newest, option):
    program = f"""if [[ $1 ]]; then [[ -s $1 ]] && echo $1 >> starts; exit; fi
        mkdir out; save out/{before} out/{newest}; : > out/{newest}; {TIME_LIMIT}"""
    job.submit(f"{option} {RESUMES} 'out/*' -- ./work", program)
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


@pytest.mark.parametrize(
    "words",
    ["-- fit.py auto", "--checkpoints 'model/checkpoints/*' --restart-args=auto -- fit.py never"],
    ids=["auto", "told to resume"],
)
def test_a_program_that_catches_preempted_is_requeued(job, words):
    write(job.folder / "fit.py", CATCHES)
    job.submit(words)
    assert [job.allocation(), job.allocation()] == ["requeued", 0], job.log
    assert job.read("steps").split() == ["1", "2", "3", "4"]


OWN_CLOCK = """step=$(($(ls *.chk | wc -l) + 1))
    ((step > $LAST)) || save ${1#--x=}$step.chk
    ((step < 2)) || save ${DONE:-other}"""


@pytest.mark.promise
def test_a_program_that_stops_by_its_own_clock_runs_until_it_is_done(job):
    write(job.folder / "done-b", "of an earlier job")
    job.submit(
        "--sweep x=a,b --done-when done-{x} --checkpoints '{x}*.chk' -- ./work",
        OWN_CLOCK,
    )
    variables = {"SLURM_ARRAY_TASK_ID": "1", "LAST": "2", "DONE": "done-b"}
    assert [job.allocation(**variables) for _ in range(2)] == ["requeued", 0], job.log


def test_a_program_that_is_never_done_ends_when_it_gets_no_further(job):
    job.submit("--done-when done --checkpoints '*.chk' -- ./work", OWN_CLOCK)
    assert [job.allocation(LAST="1") for _ in range(2)] == ["requeued", 2], job.log


@pytest.mark.parametrize(
    "name, options, ends",
    [
        pytest.param("USR1", "", [86], marks=pytest.mark.promise),
        ("TERM", "--checkpoints '*.chk'", ["requeued", 0]),
        ("INT", "--done-when 1.chk", [0]),
        ("INT", "", [86]),
    ],
)
def test_a_signal_to_the_ranks_alone_is_an_interruption(job, name, options, ends):
    """As after `scancel --signal`, which reaches all processes of the steps."""
    write(job.folder / "bin/mpirun", '#!/bin/bash\nexec setsid -w env --default-signal "$@"\n')
    program = (
        f"[[ -e 1.chk ]] && exit; trap 'save 1.chk' {name}; sleep 1; kill -{name} 0; sleep 0.5"
    )
    job.submit(f"--launcher mpirun {options} -- ./work", program)
    assert [job.allocation() for _ in ends] == ends, job.log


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


def test_a_program_with_a_copy_of_pythons_mpi_gets_pythons_mpirun(job):
    """The program brings a library without a launcher, and PATH begins with another MPI."""
    ask = "from mpi4py import MPI; print(MPI.get_vendor()[0])"
    own = subprocess.check_output([sys.executable, "-c", ask], text=True).strip()
    link_to_mpi(job.folder, own)
    write(job.folder / "got", "Python's")
    other = "HYDRA build details" if own == "Open MPI" else "mpirun (Open MPI) 4.1.4"
    write(job.folder / "bin/mpirun", launcher("other", other))
    job.submit("--launcher mpirun -- ./solver")
    job.allocation(HYDRA_RMK="user", HYDRA_LAUNCHER="fork")
    assert (job.read("got"), "./solver  (restarts: 0)" in job.log) == ("Python's", True)


@pytest.mark.parametrize("site", ["PATH=$PWD/site:$PATH", 'mpirun() { site/mpirun "$@"; }'])
def test_the_sites_own_mpirun_starts_the_ranks(job, site):
    """The site's wrapper does not tell its MPI."""
    link_to_mpi(job.folder, "Open MPI v9")
    write(job.folder / "mpi/bin/mpirun", launcher("bare"))
    write(job.folder / "site/mpirun", launcher("wrapper"))
    write(job.folder / "slurm/site.sh", site)
    job.submit("--launcher mpirun -- ./solver")
    assert (job.allocation(), job.read("got")) == (0, "wrapper")
