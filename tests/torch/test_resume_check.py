"""`hpcai torch --check-resume` gives the right verdict, and harms no real run."""

import functools
import re
import sys
from pathlib import Path

import pytest

from hpcai.common import torch_options
from hpcai.errors import UsageError
from tests.support import command
from tests.support.pytorch import forked_ranks
from tests.support.submit.slurm_cluster import Cluster, refused

pytest.importorskip("torch")

pytestmark = [command.needs_mpirun, pytest.mark.slow]

PROGRAMS = Path(__file__).with_name("programs")
PROGRAM = PROGRAMS / "checked.py"
REQUEUE = 85
EXACT = "exact: it resumed after step 5, and again after step 15, and the steps up to 24 gave"
NOT_REQUEUED = "not requeued: .* --checkpoints PATTERN --save-signal USR1"


@pytest.fixture(scope="module")
def socket():
    modules = ("torch._dynamo", "torch.distributed.fsdp", "torch.distributed.checkpoint.state_dict")
    with forked_ranks.serving(*modules) as path:
        yield path


@pytest.fixture
def launch(socket, tmp_path):
    def launch(words, *options, ranks=2, **variables):
        program = [PROGRAM, *words.split()]
        return forked_ranks.start(socket, ranks, program, tmp_path, *options, **variables)

    return launch


def check(launch, words, *options, **more):
    """Repeat the check while it asks for that. Return its exit codes, and its last message."""
    codes = []
    while codes[-1:] in ([], [REQUEUE]) and len(codes) < 5:
        code, _, err = launch(words, "--check-resume", *options, **more)
        said = re.findall(r"--check-resume: (.*)", err)
        assert len(said) == 1, err[-4000:]
        codes.append(code)
    return codes, said[0]


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def promised(*values):
    return pytest.param(*values, marks=pytest.mark.promise)


@pytest.mark.parametrize(
    ("words", "codes", "verdict"),
    [
        promised("run", [85, 85, 85, 0], EXACT),
        ("run --fsdp", [85, 85, 85, 0], EXACT),
        ("handler", [85, 85, 85, 0], EXACT),
        ("handler --spawn", [85, 85, 85, 0], EXACT),
        ("flag", [85, 85, 85, 0], EXACT),
        ("periodic", [85, 85, 0], "exact: .* 3, and again after step 15, .* with --checkpoints"),
        ("periodic --fsdp", [85, 85, 0], "exact: it resumed after step 3"),
        promised("never", [85, 3], "begins again at step 0.* --check-at STEP .* --restart-args"),
        ("never unseeded", [85, 3], "begins again at step 0"),
        promised("periodic unreadable", [85, 4], "cannot load: the resumed start failed"),
        ("handler optimizer", [85, 85, 5], r"differs from step 6, by 0\.\d+ \("),
        ("handler optimizer --fsdp", [85, 85, 5], "differs from step 6, by"),
        ("handler one_rank", [85, 85, 5], "differs from step 6, by"),
        ("handler epoch", [85, 85, 5], "differs from step 7, by"),
        promised("periodic second", [85, 85, 5], "differs from step 16, .* the second resume"),
        ("flag second", [85, 85, 85, 5], "differs from step 15, .* the second resume"),
        ("flag stuck", [85, 85, 85, 2], "no verdict: .* the second went back to step 5"),
        ("flag unseeded", [85, 2], "no verdict: two starts without a resume differ from step 1"),
        ("flag --sgd", [85, 85, 85, 0], EXACT),
        ("periodic --sgd", [85, 85, 0], "exact: it resumed after step 3, and again"),
        ("flag --wrapped", [85, 85, 85, 0], EXACT),
        ("exit", [85, 85, 85, 0], EXACT),
        ("exit optimizer", [85, 85, 5], "differs from step 6, by"),
        ("handler nan", [85, 85, 85, 2], "no verdict: weights become NaN or infinite in step 6"),
        ("never skip", [85, 2], "no verdict: .* stopped after step 5, but goes on after step 8"),
        ("handler --trial", [85, 85, 85, 0], "exact: it resumed after step 5, and again"),
        ("handler optimizer --trial", [85, 85, 5], "differs from step 6, by"),
        ("never --trial", [85, 3], "begins again at step 0"),
        ("never busy", [2], "no verdict: the program failed .* before any resume"),
        ("periodic crash", [2], "no verdict: the program failed .* before any resume"),
        promised("flag --leave sys.exit(0)", [85, 6], NOT_REQUEUED),
        ("handler --leave sys.exit(1) --spawn", [85, 6], NOT_REQUEUED),
        ("flag --leave die(kill)", [85, 6], NOT_REQUEUED),
        ("flag --leave os._exit(85) --thread", [85, 85, 85, 0], EXACT),
        ("run --run-resume never", [85, 6], "not requeued: .* does not resume by itself"),
    ],
)
def test_verdict(launch, tmp_path, words, codes, verdict):
    found, said = check(launch, words)
    assert re.match(verdict, said), said
    assert found == codes
    assert not contents(tmp_path)


@pytest.mark.parametrize(
    ("leave", "ranks"),
    [
        promised("os._exit(143) --thread", 1),
        ("os._exit(143) --thread", 2),
        ("os._exit(0) --thread", 2),
        ("os._exit(3)", 2),
        ("sys.exit(0)", 2),
        ("1/0", 2),
        ("die(kill)", 2),
        ("die(signal.raise_signal)", 1),
        ("kill(signal.SIGKILL) --thread", 1),
    ],
)
def test_with_checkpoints_any_exit_after_the_save_will_do(launch, tmp_path, leave, ranks):
    options = ("--save-signal=TERM", "--checkpoints=out/*.pt")
    codes, said = check(launch, f"flag --signal SIGTERM --leave {leave}", *options, ranks=ranks)
    assert said.startswith(EXACT), said
    assert codes == [85, 85, 85, 0]
    assert not contents(tmp_path)


def test_a_pattern_that_matches_nothing_would_end_the_job(launch):
    codes, said = check(launch, "periodic", "--checkpoints=out/*.ckpt")
    assert (codes, "matches 'out/*.ckpt', got none" in said) == ([85, 6], True)


def test_a_stop_that_writes_the_file_of_done_when_would_end_the_job(launch):
    options = ("--checkpoints=out/*.pt", "--done-when=out/last.pt")
    assert check(launch, "flag --leave sys.exit(0)", *options, ranks=1)[0] == [85, 6]


def test_a_submitted_check_has_only_the_options_of_its_job(launch, tmp_path):
    assert check(launch, "periodic", HPCAI_JOB_FILE=str(tmp_path / "job"))[0] == [85, 6]


def test_the_starts_are_requeues_of_the_checks_own_job(launch):
    variables = {"SLURM_RESTART_COUNT": "7", "HPCAI_RESTARTS": "7", "HPCAI_RESUME": "auto"}
    assert check(launch, "run", ranks=1, **variables)[1].startswith(EXACT)


def test_the_check_uses_the_chosen_signal_restart_arguments_and_steps(launch):
    """Without the signal the program saves nothing, and without the arguments it loads nothing."""
    options = ["--save-signal=USR2", "--check-steps=4"]
    options += ["--checkpoints=out/step-*.pt", "--restart-args=--resume {checkpoint}"]
    codes, said = check(launch, "handler --numbered --signal SIGUSR2", *options)
    assert said.startswith("exact: it resumed after step 5, and again after step 10"), said
    assert "up to 14 gave" in said
    assert codes == [85, 85, 85, 0]


def test_only_steps_that_cross_an_epochs_end_show_its_fault(launch):
    checked = functools.partial(check, launch, "handler epoch", "--check-at=2")
    assert "the steps up to 6 gave the same" in checked("--check-steps=2")[1]
    assert checked("--check-steps=3")[1].startswith("differs from step 7")


def test_the_training_may_end_within_the_compared_steps_but_not_before_them(launch):
    assert "step 20, and again after step 22" in check(launch, "handler", "--check-at=20")[1]
    codes, said = check(launch, "handler", "--check-at=24")
    assert (codes, "Pass an earlier --check-at" in said) == ([85, 2], True)


def test_a_restart_gets_the_checkpoint_that_was_newest_at_the_preemption(launch):
    options = ("--check-at=10", "--checkpoints=out/step-*.pt")
    assert check(launch, "periodic --numbered", *options)[0] == [85, 3]
    _, said = check(launch, "periodic --numbered", *options, "--restart-args=--resume {checkpoint}")
    assert said.startswith("exact: it resumed after step 9")


@pytest.mark.parametrize("clock", ["getmtime", "getctime"])
def test_the_newest_checkpoint_is_still_the_newest_at_the_resume(launch, clock):
    _, said = check(launch, f"periodic --newest {clock}", "--check-at=13")
    assert said.startswith("exact: it resumed after step 12")


def test_the_next_start_names_the_files_of_a_killed_one(launch, tmp_path):
    start = functools.partial(launch, "periodic killed", "--check-resume", ranks=1)
    assert "was killed" not in start()[2]
    assert f"was killed, and has left 1 file, first {tmp_path}/out/last.pt" in start()[2]
    assert (tmp_path / "out/last.pt").exists()


def test_uneven_shards_on_two_nodes(launch):
    more = {"ranks": 4, "HPCAI_RANKS_PER_NODE": "2"}
    assert check(launch, "run --fsdp", **more)[0] == [85, 85, 85, 0]
    assert check(launch, "handler one_rank --fsdp", **more)[0] == [85, 85, 5]


@pytest.mark.parametrize("saving", [promised("periodic"), "run"])
def test_a_real_run_in_the_same_directory_keeps_its_files(launch, tmp_path, saving):
    assert launch(saving)[0] == 0
    before = contents(tmp_path)
    codes, said = check(launch, f"{saving} --resume nothing.pt")
    assert codes == [2]
    assert saving == "run" or "may belong to a real run" in said
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    ("name", "module"), [("lightning", "lightning"), ("trainer", "transformers.trainer")]
)
def test_a_framework_resumes_unasked_and_never_from_a_real_run(tmp_path, name, module):
    pytest.importorskip(module.partition(".")[0])
    with forked_ranks.serving(module, "torch._dynamo") as socket:

        def launch(words, *options, **variables):
            program = [PROGRAMS / "checked_frameworks.py", words]
            return forked_ranks.start(socket, 1, program, tmp_path, *options, **variables)

        codes, said = check(launch, name)
        assert said.startswith("exact: it resumed after step 5, and again after step 15"), said
        assert not contents(tmp_path)

        assert launch(name, SLURM_JOB_ID="7")[0] == 0
        before = contents(tmp_path)
        codes, said = check(launch, name, HPCAI_RESUME="auto")
        assert codes[-1] in (0, 2), said
        assert contents(tmp_path) == before


def test_a_real_run_between_the_starts_neither_sees_the_check_nor_is_harmed(launch, tmp_path):
    assert launch("periodic", "--check-resume")[0] == REQUEUE
    assert [path.name[:12] for path in tmp_path.iterdir()] == ["hpcai-check-"]
    assert launch("periodic")[0] == 0
    before = contents(tmp_path / "out")
    code, _, err = launch("periodic", "--check-resume")
    assert (code, "another run has written it since" in err) == (2, True)
    assert contents(tmp_path / "out") == before


def test_without_the_option_no_hook_is_registered(socket, tmp_path):
    (tmp_path / "plain.py").write_text(
        "import sys\n"
        "from torch.optim.optimizer import _global_optimizer_post_hooks as hooks\n"
        "assert not hooks and 'hpcai.torch.resume_check' not in sys.modules\n"
    )
    code, _, err = forked_ranks.start(socket, 1, ["plain.py"], tmp_path)
    assert code == 0, err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--check-at 3", "--check-at belongs to --check-resume"),
        ("--check-resume -m this --check-at=3", "expected --check-at before the program"),
        ("--check-resume --check-at 0", "--check-at"),
        ("--check-resume --check-steps 50001", "--check-steps"),
        ("--check-resume --save-signal KILL", "--save-signal"),
        ("--check-resume --restart-args={checkpoint}", "needs a pattern"),
        ("--check-resume --restart-args='", "close its quotes"),
    ],
)
def test_wrong_options_are_refused(words, message):
    with pytest.raises(UsageError, match=message):
        torch_options.parse([*words.split(), str(PROGRAM)], None, prints_help=True)


@pytest.mark.promise
def test_submit_makes_all_starts_in_one_short_job(tmp_path):
    if why := refused():
        pytest.skip(why)
    submit = [sys.executable, "-m", "hpcai.submit", "--nodes=2", "--time=2:00:00", "--check-resume"]
    words = ["--check-at=4", "--", "hpcai", "torch", PROGRAM, "periodic", "optimizer"]
    slurm = Cluster()
    try:
        variables = command.environment(**forked_ranks.VARIABLES)
        job = slurm.say(*submit, *words, env=variables, cwd=tmp_path).split()[1].strip(",")
        assert slurm.ends(job, 200) == "FAILED"
        record = slurm.say("scontrol", "show", "job", job)
    finally:
        slurm.close()
    for field in ("ExitCode=5:0", "Restarts=0", "TimeLimit=00:30:00"):
        assert field in record
    (log,) = tmp_path.rglob("*.log")
    assert "--check-resume: differs from step 4, by" in log.read_text()
    assert not [*tmp_path.glob("hpcai-check-*"), *tmp_path.glob("out")]
