"""The ranks get the site's environment and the program's own MPI, and the job its real walltime."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai.submit import allocation, library, plan, script
from hpcai.submit.request import HostFacts
from tests.support import command
from tests.support.submit.batch_script import script_run
from tests.support.submit.slurm_cluster import wait_for
from tests.support.submit.submit import run

pytestmark = [pytest.mark.usefixtures("clean_environment"), pytest.mark.promise]


@pytest.fixture(autouse=True)
def in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


SITES = {
    "Windows": (b"export A=1\r\n", "dos2unix"),
    "Windows, but only comments": (b"\xef\xbb\xbf# nothing\r\n\r\n", ""),
    "a BOM": (b"\xef\xbb\xbfexport A=1\n", "without a BOM"),
    "UTF-16": ("export A=1\n".encode("utf-16"), "UTF-8"),
    "an open quote": (b"export A='1\n", "expected bash"),
    "patterns of extglob": (b"shopt -s extglob\ncase $A in @(a|b)) touch canary ;; esac\n", ""),
}


@pytest.mark.parametrize("case", SITES)
def test_a_site_file_that_bash_would_misread_is_refused(capsys, case):
    content, words = SITES[case]
    Path("site.sh").write_bytes(content)
    code, _, err = run(capsys, "--dry-run", "--site=site.sh", "--", "true")
    assert (code, "site.sh" in err) == (2 * bool(words), bool(words))
    assert words in err


def test_the_check_of_a_site_file_needs_no_bash(monkeypatch):
    Path("site.sh").write_text("export A=1\n")
    monkeypatch.setenv("PATH", "/nowhere")
    assert planned(["mine.py"], site="site.sh")[0][0] == "mpirun"


@pytest.mark.parametrize("given, expected", [("NONE", "ALL"), ("A,B=1", "ALL,A,B=1")])
def test_the_ranks_get_the_environment_after_export_none(monkeypatch, tmp_path, given, expected):
    script_run(monkeypatch, tmp_path, "echo $SLURM_EXPORT_ENV > export", SLURM_EXPORT_ENV=given)
    assert Path("export").read_text() == f"{expected}\n"


def test_the_ranks_get_the_variables_of_a_strict_site_file(monkeypatch, tmp_path):
    names = ("kind", "code", "log", "words", "tasks", "launch", "child")
    exports = "".join(f"export {name}='(my {name})'\n" for name in names)
    Path("site.sh").write_text(f"set -Cefuo pipefail\nIFS=$'\\n\\t'\n{exports}")
    script_run(monkeypatch, tmp_path, f"printenv {' '.join(names)} > seen", HPCAI_SITE="site.sh")
    assert Path("seen").read_text().splitlines() == [f"(my {name})" for name in names]


def test_a_command_may_name_thousands_of_files(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr("sys.executable", "python")
    files = [f"data/{number:060}.h5" for number in range(3000)]
    text = run(capsys, "--dry-run", "--", "true", *files)[1]
    script_run(monkeypatch, tmp_path, 'echo "${@: -1}" > last', text=text)
    assert Path("last").read_text() == f"{files[-1]}\n"


SAVE_COMMANDS = {
    "touch {tag}/STOP": "",
    "echo 'stop' > \"out\"/{tag}": "",
    "touch '{tag}/STOP'": "in single quotes",
    "touch 'STOP": "a line of bash",
    " ": "a line of bash",
    "cp {checkpoint} copy": "in --restart-args",
}


@pytest.mark.parametrize("line", SAVE_COMMANDS)
def test_a_save_command_that_would_fail_or_run_a_value_is_refused(capsys, line):
    options = ("--sweep=tag=a,$(b)", "--checkpoints={tag}/*", f"--save-command={line}")
    code, _, err = run(capsys, "--dry-run", *options, "--", "true")
    assert (code, SAVE_COMMANDS[line] in err) == (2 * bool(SAVE_COMMANDS[line]), True)


def test_what_python_prints_besides_its_answer_is_not_run(monkeypatch, tmp_path):
    Path("site.sh").write_text(
        "banner() { [[ $2 == *.job ]] || echo 'touch canary'; python \"$@\"; }; python=(banner)"
    )
    outcome = script_run(monkeypatch, tmp_path, "exit 85", HPCAI_SITE="site.sh")
    assert (outcome[2], Path("canary").exists()) == ("requeue 41\n", False)


def planned(words, **facts):
    variables = dict(os.environ, PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    given = {"scheduler": "slurm", "launcher": "mpirun", "mpirun": str(command.MPIRUN)} | facts
    lines = list(plan.statements(HostFacts(**given), words, variables, allocation.processors()))
    launch = [value for _, name, value in lines if name == "launch"]
    return launch, str([value for verb, _, value in lines if verb == "say"])


def test_open_mpi_passes_the_variables_of_the_site_under_pbs():
    facts = {"scheduler": "pbs", "library": "Open MPI v5", "tasks": "2 2", "of_site": "MINE _ PWD"}
    launch, _ = planned(["mine.py"], **facts)
    assert {"MINE", "_", "PWD"} & {*launch} == {"MINE"}


OTHER_MPI = """
#include <string.h>
int MPI_Get_library_version(char *text, int *length) { strcpy(text, "Open MPI v9"); return 0; }
"""


@command.needs_mpirun
def test_a_program_is_started_by_the_mpi_that_it_is_linked_to(monkeypatch, tmp_path):
    Path("mpi/lib").mkdir(parents=True)
    command.pretend(monkeypatch, tmp_path / "mpi/bin", mpirun="#!/bin/sh\n", wrapper="#!/bin/sh\n")
    Path("mpi.c").write_text(OTHER_MPI)
    Path("solver.c").write_text("int main() {}")
    build = "cc -shared -fPIC mpi.c -o mpi/lib/libmpi.so && cc solver.c -o solver -Lmpi/lib "
    subprocess.run(f"{build} -Wl,--no-as-needed,-rpath,$PWD/mpi/lib -lmpi", shell=True, check=True)
    for words in (["./solver"], ["env", "A=1", "./solver", "in"]):
        assert library.version(words) == "Open MPI v9"
        assert planned(words, library="Open MPI v9")[0][0] == f"{tmp_path}/mpi/bin/mpirun"
    launch, log = planned(["wrapper"])
    assert (launch[0], "each rank runs alone" in log) == ("mpirun", True)
    assert "warning" not in planned(["mine.py"])[1]


def test_each_task_of_a_sweep_has_its_values_in_its_command(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr("sys.executable", "python")
    words = ["true", "out/{seed}-{task}", "{epoch}", "${seed}"]
    code, _, err = run(capsys, "--dry-run", "--sweep=seed=5,6", "--", *words)
    assert (code, "add --fill-command" in err) == (2, True)
    code, text, _ = run(capsys, "--dry-run", "--sweep=seed=5,6", "--no-fill-command", "--", *words)
    assert (code, "out/{seed}" in text, "out/6" in text) == (0, True, False)
    _, text, err = run(capsys, "--dry-run", "--sweep=seed=5,6", "--fill-command", "--", *words)
    assert not err
    script_run(monkeypatch, tmp_path, 'echo "${@:5}" > words', text=text, SLURM_ARRAY_TASK_ID="1")
    assert Path("words").read_text() == "out/6-1 {epoch} ${seed} --seed=6\n"


QSTAT = """#!/bin/sh
printf 'Job Id: 1.s\\n    job_state = R\\n    resources_used.walltime = %s\\n' "$(cat used)"
"""


def test_a_suspension_does_not_use_up_the_walltime_of_pbs(monkeypatch, tmp_path):
    """The script's clock jumps by two hours, as it seems to when its processes continue."""
    launcher = "#!/bin/sh\ntouch began; until [ -e go ]; do sleep 0.1; done; exit 7\n"
    command.pretend(monkeypatch, tmp_path / "bin", qstat=QSTAT, mpirun=launcher)
    Path("used").write_text("00:00:01")
    Path("site.sh").write_text(
        f"PATH={tmp_path}/bin:$PATH; trap '((SECONDS += 7200)); echo > jumped' CONT"
    )
    job = script.BatchJob(
        scheduler="pbs", python=sys.executable, site="site.sh", arguments=["true"]
    )
    Path("job").write_text(script.program(job))
    variables = command.environment(PBS_JOBID="1.s", PBS_O_WORKDIR=str(tmp_path))
    with subprocess.Popen(command.tied(["bash", "job"]), env=variables) as process:
        wait_for(Path("began").exists, "the launch")
        for _ in range(3):  # each takes a round of the script's loop
            Path("jumped").unlink(missing_ok=True)
            process.send_signal(signal.SIGCONT)
            wait_for(Path("jumped").exists, "the jump", pause=0.3)
        Path("go").touch()
    assert (process.returncode, "arrived" in Path("pbs-1.log").read_text()) == (7, False)


def test_pbs_warns_by_the_scripts_clock_while_its_server_is_down(monkeypatch, tmp_path):
    command.pretend(monkeypatch, tmp_path / "bin", qstat=QSTAT + "[ ! -e down ]\n")
    Path("used").write_text("00:00:01")
    functions = Path(script.__file__).with_name("schedulers.sh").read_text()
    program = f"""{functions}
        retry() {{ "$@"; }}
        job=1.s walltime_s=86400 signal_seconds=120
        pbs_find_end
        touch down
        SECONDS=86300
        pbs_warn_of_end
        echo "$signals"
    """
    assert subprocess.check_output(["bash", "-c", program], text=True) == "USR1,\n"
