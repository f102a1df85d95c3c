"""hpcai.submit under the stand-ins for PBS and PALS, which run real scripts, ranks and signals."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai.submit import logs, schedulers
from tests.submit.fake_pbs import Server
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import (
    INTEL_MPI,
    MPIRUN,
    OPEN_MPI,
    environment,
    needs_mpirun,
    pretend,
    trains,
)
from tests.support.submit.slurm import TINY
from tests.support.submit.slurm_cluster import wait_for
from tests.support.submit.submit import run

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.usefixtures("clean_environment")

PROGRAM = """#!/bin/bash
# Works until it is signalled, for as many allocations as its option says; then it exits with 7.
trap 'exit 85' USR1 TERM
echo "working: $* task=$PBS_ARRAY_INDEX threads=$OMP_NUM_THREADS from=$FROM_LOGIN site=$FROM_SITE in $PWD"
echo >> "rounds$PBS_ARRAY_INDEX"
(($(wc -l < "rounds$PBS_ARRAY_INDEX") > ${1#--rounds=})) && exit 7
while :; do sleep 0.05; done
"""

TERMINATED = 256 + 15
"""The exit status after qdel, which is that of the shell around the script."""

ONE_PROCESS = '#!/bin/bash\nwhile [[ $1 != ./* ]]; do shift; done\nexec "$@"\n'
"""An mpiexec that runs ./PROGRAM once, for tests that need no MPI."""


@pytest.fixture
def pbs(tmp_path, monkeypatch):
    server = Server(tmp_path / "pbs")
    server.install()
    for name, value in environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PATH", f"{server.folder}/bin:{MPIRUN.parent}:/usr/bin:/bin")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(logs, "POLL_S", 0.1)
    monkeypatch.chdir(tmp_path)
    yield server
    server.close()


@pytest.fixture
def submit(pbs, tmp_path, capsys):
    """Submit ./work, under a launcher without MPI."""
    (tmp_path / "work").write_text(PROGRAM)
    (tmp_path / "work").chmod(0o700)
    (pbs.folder / "pals/bin/mpiexec").write_text(ONE_PROCESS)
    (tmp_path / "site.sh").write_text(f"PATH={pbs.folder}/pals/bin:$PATH; export FROM_SITE+=x")
    return lambda *words: run(
        capsys, "--scheduler=pbs", "--site=site.sh", "--launcher=pals", "--log-dir=logs", *words
    )


def wait_in(log, words, times=1):
    def text():
        return log.read_text() if log.exists() else ""

    wait_for(lambda: text().count(words) >= times, lambda: f"{words!r} in {text()}")


def exit_status(pbs, job):
    wait_for(
        lambda: job in pbs.jobs() and pbs.attributes(job)["job_state"] == "F",
        f"the end of job {job}",
    )
    return pbs.attributes(job)["Exit_status"]


def directives(script):
    return [line.removeprefix("#PBS ") for line in script.splitlines() if line.startswith("#PBS")]


@pytest.mark.promise
def test_the_directives_for_pbs(capsys, tmp_path):
    flags = [
        "--nodes=2",
        "--ranks-per-node=4",
        "--cpus-per-rank=8",
        "--gpus-per-rank=1",
        "--time=1-2",
        "--queue=prod",
    ]
    flags += [
        "--account=my project",
        "--select=system=polaris",
        "--qsub=-l filesystems=home:eagle",
        "--qsub=-Wdepend=afterok:7",
    ]
    flags += ["--sweep=seed=1,2,3", "--max-parallel=2"]
    code, out, _ = run(
        capsys, "--scheduler=pbs", *flags, "--dry-run", "--", "--run-dir", tmp_path / "lr=1"
    )
    assert code == 0
    assert directives(out) == [
        "-N lr_1",
        "-l select=2:ncpus=32:mpiprocs=4:ngpus=4:system=polaris",
        "-l place=scatter",
        "-l walltime=26:00:00",
        "-q prod",
        '-A "my project"',
        f"-o {tmp_path}/lr=1/",
        "-j oe",
        "-S /bin/bash",
        "-V",
        "-r y",
        "-J 0-2%2",
        "-l filesystems=home:eagle",
        "-W depend=afterok:7",
    ]


@pytest.mark.parametrize(
    "flags, words",
    [
        (["--sbatch=--qos=high"], "--sbatch: expected --scheduler slurm, got pbs; give --qsub"),
        (["--scheduler=slurm", "--qsub=-h"], "--qsub: expected --scheduler pbs, got slurm"),
        (["--scheduler=slurm", "--select=a=b"], "--select: expected --scheduler pbs"),
        (["--launcher=srun-pmix"], "needs --scheduler slurm"),
        (["--scheduler=slurm", "--launcher=pals"], "needs --scheduler pbs"),
        (["--qsub=-l filesystems=home,walltime=1:00"], "give --time"),
        (["--qsub=-lselect=4"], "give --nodes and --select"),
        (["--qsub=-l ngpus=4"], "give --gpus-per-rank"),
        (["--qsub=-W depend=afterok:1,umask=22"], "an option of its own"),
        (["--qsub=-m ae -o x"], "expected one option"),
        (["--qsub=--mem"], "expected one option"),
        (["--qsub=-J 1-2"], "give --sweep"),
        (["--qsub=-M a\ntouch x"], "take it out"),
        (["--select=a=b+4:c=d"], "expected NAME=VALUE"),
        (["--select=mpiprocs=2"], "give --ranks-per-node"),
        (["--select=ngpus=1", "--gpus-per-rank=1"], "got both"),
        (["--select=ngpus=many"], "expected an integer"),
        (["--name=two words"], "as in two_words"),
        (["--account=it's"], "without quotes"),
        (["--partition="], "expected a value"),
    ],
)
def test_what_pbs_cannot_do_is_refused_by_name(capsys, flags, words):
    code, out, err = run(capsys, "--scheduler=pbs", *flags, "--dry-run", "--", "true")
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert words in err


@pytest.mark.parametrize(
    "commands, name",
    [(["qsub"], "pbs"), (["sbatch"], "slurm"), (["qsub", "sbatch"], "slurm"), ([], "slurm")],
)
def test_the_scheduler_is_found_by_its_command(monkeypatch, tmp_path, commands, name):
    pretend(monkeypatch, tmp_path / "bin", **dict.fromkeys(commands, "#!/bin/sh\n"))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    assert schedulers.detect() == name


def test_a_job_that_pbs_refuses_leaves_nothing(pbs, submit, tmp_path):
    (pbs.folder / "mandatory").touch()
    code, _, err = submit("--", "./work")
    assert (code, err) == (
        2,
        "hpcai.submit: error: PBS refuses the job: Resource: filesystems is required to be set.\n",
    )
    assert not (tmp_path / "logs").exists()
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/program.pbs").write_text("max_restarts=3")
    assert submit("--", "./work")[0] == 2
    assert (tmp_path / "logs/program.pbs").read_text() == "max_restarts=3"


def test_tasks_of_a_sweep_go_on_in_new_jobs_and_are_followed_to_their_ends(
    pbs, submit, tmp_path, monkeypatch
):
    """Task 0 ends at once, and task 1 in its second job. The server keeps no history."""
    monkeypatch.setenv("FROM_LOGIN", "a,b")
    flags = [
        "--sweep=rounds=0,1",
        "--qsub=-W depend=afterok:99",
        "--qsub=-h",
        "--qsub=-a 0800",
        "--queue=routing",
        "--account=mine",
        "--select=system=polaris",
    ]
    command = [
        sys.executable,
        "-m",
        "hpcai.submit",
        "--site=site.sh",
        "--launcher=pals",
        "--log-dir=a $b",
        "--scheduler=pbs",
    ]
    with subprocess.Popen(
        [*command, *flags, "--follow", "--", "./work"], stdout=subprocess.PIPE, text=True
    ) as following:
        try:
            wait_in(tmp_path / "a $b/pbs-1_1.log", "working")
            subprocess.run(["qsig", "-s", "URG", "1[1]"], check=True)
            out = following.communicate(timeout=120)[0]
        finally:
            following.kill()
    assert following.returncode == 7
    assert (
        out.count(f"[1] working: --rounds=1 task=1 threads= from=a,b site=x in {tmp_path}\n") == 2
    )
    assert out.count("[0] working: --rounds=0 task=0 ") == 1
    assert "requeued as job 2." in out
    assert "(restarts: 1)" in out
    assert [exit_status(pbs, job) for job in ("1[0]", "1[1]", "2")] == [7, 85, 7]
    first, second = (pbs.attributes(job)["options"] for job in ("1[1]", "2"))
    only_at_first = {"-J", "depend", "-h", "-a"}
    assert only_at_first <= first.keys()
    assert second == {name: value for name, value in first.items() if name not in only_at_first}


def test_the_template_warns_itself_and_keeps_the_options_of_qsub_until_the_limit_of_restarts(
    pbs, submit, tmp_path
):
    """The walltime of qsub's command line leaves one second before the warning."""
    text = (ROOT / "slurm/train.pbs").read_text().replace("max_restarts=100", "max_restarts=1")
    (tmp_path / "mine.pbs").write_text(
        text.replace("run_training", "run_program ./work --rounds=9")
    )
    (pbs.folder / "mandatory").touch()
    flags = [
        "-A",
        "mine",
        "-l",
        "select=2:mpiprocs=3:system=polaris,walltime=0:02:01,filesystems=home",
    ]
    subprocess.run(
        ["qsub", *flags, "mine.pbs"],
        env=os.environ | {"HPCAI_SITE": "site.sh", "HPCAI_LAUNCHER": "pals"},
        check=True,
    )
    assert [exit_status(pbs, job) for job in "12"] == [85, 85]
    assert pbs.jobs() == ["1", "2"]
    assert pbs.attributes("2")["options"] == pbs.attributes("1")["options"] | {"-q": "workq"}
    assert "restarted 1 times, which is the most allowed" in (tmp_path / "pbs-1.log").read_text()


def test_preemption_leaves_the_rerun_to_pbs_and_qdel_ends_the_run(pbs, submit, tmp_path):
    """A sweep of one task is no array."""
    log = tmp_path / "logs/pbs-1_0.log"
    assert submit("--sweep=rounds=9", "--nodes=2", "--ranks-per-node=3", "--", "./work")[:2] == (
        0,
        f"job 1 (1 task), log {log}\n",
    )
    wait_in(log, "working")
    pbs.order("1", "preempt")
    wait_in(log, "working", times=2)
    subprocess.run(["qdel", "1"], check=True)
    assert exit_status(pbs, "1") == TERMINATED
    assert pbs.jobs() == ["1"]
    assert log.read_text().count("PBS is ending the job") == 2
    assert re.search(r"mpiexec -n 6 --ppn 3 --no-transfer .*\(restarts: 1\)", log.read_text())


def test_qsig_requeues_the_run(pbs, submit, tmp_path):
    submit("--", "./work", "--rounds=1")
    wait_in(tmp_path / "logs/pbs-1.log", "working")
    subprocess.run(["qsig", "-s", "URG", "1"], check=True)
    assert [exit_status(pbs, job) for job in "12"] == [85, 7]


@pytest.mark.parametrize("history, code", [(True, 137), (False, 1)])
def test_following_a_job_that_was_killed(pbs, submit, tmp_path, history, code):
    if history:
        (pbs.folder / "history").touch()
    (tmp_path / "site.sh").write_text(f"touch {pbs.path('1')}/kill; sleep 100")
    assert submit("--follow", "--", "./work")[0] == code


def test_a_script_that_a_signal_kills_leaves_no_success(pbs, submit, tmp_path):
    (tmp_path / "work").write_text("#!/bin/bash\nkill -HUP $BATCH")
    with (tmp_path / "site.sh").open("a") as site:
        site.write("\nexport BATCH=$$")
    assert submit("--follow", "--", "./work")[0] == 1


@pytest.mark.parametrize("options, code", [([], 86), (["--done-when=done"], 0)])
def test_a_server_that_does_not_answer_needs_the_word(pbs, submit, tmp_path, options, code):
    (tmp_path / "work").write_text("#!/bin/bash\ntouch done")
    with (tmp_path / "site.sh").open("a") as site:
        site.write("\nqstat() { false; }; sleep() { :; }")
    assert submit("--follow", *options, "--", "./work")[0] == code


def test_a_job_that_is_deleted_while_qsub_fails_has_no_successor(pbs, submit, tmp_path):
    (tmp_path / "work").write_text(f"#!/bin/bash\ntouch {pbs.folder}/full; exit 85")
    with (tmp_path / "site.sh").open("a") as site:
        site.write(f"\nsleep() {{ rm {pbs.folder}/full; kill -TERM $$; }}")
    assert (submit("--follow", "--", "./work")[0], pbs.jobs()) == (85, ["1"])


def test_a_full_queue_ends_the_run_with_85(pbs, submit, tmp_path):
    with (tmp_path / "site.sh").open("a") as site:
        site.write(f"\ntouch {pbs.folder}/full; kill -USR1 $$; sleep() {{ :; }}")
    code, out, _ = submit("--follow", "--", "./work")
    assert (code, pbs.jobs()) == (85, ["1"])
    assert "per-user limit" in out
    assert "could not be requeued" in out


@pytest.mark.promise
@needs_mpirun
@pytest.mark.parametrize("launcher", ["mpirun"] if OPEN_MPI or INTEL_MPI else ["mpirun", "mpiexec"])
def test_training_goes_on_after_the_warning_and_leaves_a_checkpoint_at_qdel(
    pbs, tmp_path, capsys, launcher
):
    """On two real ranks. The job finds the launcher by itself."""
    (tmp_path / "site.sh").write_text(
        f"PATH={pbs.folder}/pals/bin:$PATH" if launcher == "mpiexec" else ""
    )
    folder = tmp_path / "run"
    training = [*TINY, "--steps=1000000", "--checkpoint-steps=0", "--run-dir", folder]
    assert (
        run(capsys, "--scheduler=pbs", "--ranks-per-node=2", "--site=site.sh", "--", *training)[0]
        == 0
    )
    log = folder / "pbs-1.log"
    wait_for(lambda: trains(folder), lambda: log.read_text())
    subprocess.run(["qsig", "-s", "URG", "1"], check=True)
    assert exit_status(pbs, "1") == 85, log.read_text()
    first = int(newest_checkpoint(folder).name.split("-")[1])
    wait_in(log, f"continuing after step {first:,}")
    wait_for(lambda: (folder / "metrics.jsonl").read_text().count("\n") > first + 5, "more steps")
    subprocess.run(["qdel", "2"], check=True)
    assert exit_status(pbs, "2") == TERMINATED
    assert log.with_suffix(".status").read_text().endswith(" 85\n"), log.read_text()
    assert int(newest_checkpoint(folder).name.split("-")[1]) > first
    assert pbs.jobs() == ["1", "2"]
    assert log.read_text().count(f"hpcai: {launcher} ") == 2
    assert log.read_text().count("continuing after step") == 1  # by rank 0 of one world


@needs_mpirun
@pytest.mark.parametrize("ranks", [1, 2])
def test_mpirun_gives_each_rank_its_own_cores(pbs, tmp_path, capsys, ranks):
    cpus = os.sched_getaffinity(0)
    if len(cpus) != os.cpu_count() or len(cpus) < 2:
        pytest.skip("needs a whole machine with two processors or more")
    (tmp_path / "where.py").write_text(
        "import os; os.write(1, f'cpus {sorted(os.sched_getaffinity(0))}\\n'.encode())"
    )
    flags = [f"--ranks-per-node={ranks}", f"--select=ncpus={len(cpus)}", "--follow"]
    code, out, _ = run(capsys, "--scheduler=pbs", *flags, "--", "where.py")
    assert code == 0, out
    bound = [json.loads(line) for line in re.findall(r"^cpus (.*)", out, re.MULTILINE)]
    if "not bound" in out:
        pytest.skip("the processors are threads of one core")
    assert len(bound) == ranks
    assert len({cpu for rank in bound for cpu in rank}) == sum(map(len, bound)) > len(cpus) // 2


def test_training_goes_on_if_mpirun_ends_with_0_before_the_run_is_finished(
    pbs, tmp_path, capsys, monkeypatch
):
    """As it does when it loses a node."""
    pretend(monkeypatch, tmp_path / "bin", mpirun="#!/bin/sh\n")
    (tmp_path / "site.sh").write_text(f"PATH={tmp_path}/bin:$PATH")
    code, out, _ = run(
        capsys,
        "--scheduler=pbs",
        "--nodes=2",
        "--site=site.sh",
        "--max-restarts=1",
        "--follow",
        "--",
        "--steps=1",
    )
    assert (code, pbs.jobs()) == (85, ["1", "2"])
    assert "ranks or a node may have been lost; requeued as job 2." in out


SAVES_BY_ITSELF = """#!/bin/bash
step=$(cat "${1:-/dev/null}")
[[ $step == cut* ]] && exit 3
((step == 2)) && exit 0
echo $((++step)) > "$step.chk"
echo "cut after $step" > "$((step + 1)).chk"
echo working
exec sleep 100
"""


def test_own_checkpoints_outlive_a_preemption_and_a_walltime(pbs, submit, tmp_path):
    (tmp_path / "work").write_text(SAVES_BY_ITSELF)
    options = ["--checkpoints=*.chk", "--restart-args={checkpoint}"]
    submit(*options, "--time=0:20", "--signal-seconds=10", "--", "./work")
    wait_in(tmp_path / "logs/pbs-1.log", "working")
    pbs.order("1", "preempt")
    assert [exit_status(pbs, job) for job in "12"] == [85, 0]
    assert (tmp_path / "logs/pbs-1.log").read_text().count("trying the one before") == 2


@needs_mpirun
@pytest.mark.parametrize("name", ["TERM", "INT"])
def test_the_save_signal_passes_mpirun(pbs, submit, tmp_path, name):
    (tmp_path / "work").write_text(
        f"#!/bin/bash\n[[ $1 ]] && exit 0\ntrap 'touch $$.chk; exit 0' {name}\necho working\n"
        "while :; do sleep 0.1; done"
    )
    options = ["--checkpoints=*.chk", "--restart-args=again", f"--save-signal={name}"]
    submit(*options, "--launcher=mpirun", "--ranks-per-node=2", "--", "./work")
    wait_in(tmp_path / "logs/pbs-1.log", "working\n", times=2)
    pbs.order("1", "URG")
    assert [exit_status(pbs, job) for job in "12"] == [85, 0]
    assert len(list(tmp_path.glob("*.chk"))) == 2
