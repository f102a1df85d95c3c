"""What becomes of a job: the table of decision.py, and the facts that supervise.py gives it."""

import io
import sys
from pathlib import Path

import pytest

from hpcai.common import job_record
from hpcai.common.job_record import JobRecord
from hpcai.submit import decision, logs, slurm, supervise
from hpcai.submit.decision import JobEnd, decide
from hpcai.submit.request import LaunchReport

pytestmark = pytest.mark.smoke

SIGNALED = {"is_signaled": True}
PREEMPTED = {"is_preempted": True}
OWN = {"kind": "checkpoints"}
TRAINER = {"kind": "training"}
HIDDEN = {"may_hide_loss": True}
DONE = {"done_when": "f", "is_done": True}
NEVER = {"client": "stopped", "can_resume": False}
DIED = OWN | {"code": 3, "checkpoint": "c"}

ENDS = {
    "success": ({}, "finish", 0),
    "an error": ({"code": 3}, "finish", 3),
    "0 after the signal": (SIGNALED, "finish", 86),
    "0 after the signal, and 85 before": (SIGNALED | {"is_resumable": True}, "requeue", 85),
    "0 without an answer": ({"is_unanswered": True}, "finish", 86),
    "0 without an answer, with checkpoints": (OWN | {"is_unanswered": True}, "requeue", 85),
    "no answer is not the checkpoint's fault": (DIED | {"is_unanswered": True}, "requeue", 85),
    "no answer after TERM": ({"code": 85, "may_be_cancelled": True}, "finish", 85),
    "done": (SIGNALED | DONE, "finish", 0),
    "done, then killed": (OWN | SIGNALED | DONE | {"code": 143}, "finish", 0),
    "done, then an error": (DONE | {"code": 3}, "finish", 3),
    "not done": ({"done_when": "f"}, "finish", 86),
    "not done, with checkpoints": (OWN | {"done_when": "f"}, "requeue", 85),
    "not done after a training": ({"done_when": "f", "client": "finished"}, "requeue", 85),
    "a stop file is left": (OWN | {"stop_file": "STOP"}, "finish", 86),
    "a training has only begun": ({"client": "began"}, "requeue", 85),
    "a training fails": ({"client": "began", "code": 1}, "finish", 1),
    "an early signal": (SIGNALED | {"code": None}, "requeue", 85),
    "no launcher": ({"problem": "{x}", "code": 2}, "finish", 2),
    "a problem that the signal may have caused": (
        SIGNALED | {"problem": "x", "code": 1},
        "requeue",
        85,
    ),
    "never resumes": (NEVER | {"code": 85}, "finish", 85),
    "never resumes, and ends with 0": (NEVER, "finish", 85),
    "never resumes, and is lost": (NEVER | {"client": "began"}, "finish", 86),
    "never resumes, but restarts do": (NEVER | OWN, "requeue", 85),
    "a sweep swallows the stop": ({"client": "stopped"}, "requeue", 85),
    "Hydra turns 85 into 1": ({"client": "stopped", "code": 1}, "requeue", 85),
    "85": ({"code": 85}, "requeue", 85),
    "saved with 0": (OWN | SIGNALED, "requeue", 85),
    "saved on Slurm's TERM": (OWN | PREEMPTED, "requeue", 85),
    "killed by Slurm's TERM soon after a restart": (DIED | PREEMPTED, "requeue", 85),
    "any program under Slurm's TERM": (PREEMPTED | {"code": 143}, "requeue", 85),
    "any program ends with 0 on it": (PREEMPTED, "finish", 86),
    "finished in the grace time": (PREEMPTED | {"client": "finished"}, "finish", 0),
    "killed after its training": (PREEMPTED | {"client": "finished", "code": 143}, "requeue", 85),
    "a server moves": (SIGNALED | {"kind": "server"}, "requeue", 85),
    "a server loses a rank": ({"kind": "server", "code": 137}, "requeue", 85),
    "a server's wrong option": ({"kind": "server", "code": 2}, "finish", 2),
    "the trainer is killed while it starts": (TRAINER | SIGNALED | {"code": 138}, "requeue", 85),
    "a failure after the signal": (SIGNALED | {"client": "began", "code": 1}, "requeue", 85),
    "no handler": (SIGNALED | {"code": 138}, "finish", 138),
    "mpirun is killed at the end": (
        TRAINER | HIDDEN | {"client": "finished", "code": 137},
        "finish",
        0,
    ),
    "mpirun hides a loss": (TRAINER | HIDDEN, "requeue", 85),
    "a lost node": ({"has_lost_node": True}, "finish", 86),
    "a training's ranks are lost": (HIDDEN | {"client": "began"}, "requeue", 85),
    "a lost node is not the checkpoint's fault": (DIED | {"has_lost_node": True}, "requeue", 85),
    "a first failure": (DIED, "retry", 3),
    "a second": (DIED | {"failures": 1}, "retry", 3),
    "a second, with nothing before": (DIED | {"failures": 1, "why_no_fallback": "x"}, "finish", 3),
    "no job": ({"code": 85, "scheduler": ""}, "finish", 85),
    "scancel": (OWN | {"is_ending": True}, "finish", 85),
    "no progress": ({"code": 85, "idle_time_limits": 1}, "finish", 2),
    "a long start": ({"code": 85, "idle_time_limits": 2, "max_idle": 3}, "requeue", 85),
    "too many restarts": ({"code": 85, "restarts": 100}, "finish", 85),
}


@pytest.mark.parametrize("case", ENDS)
def test_the_table(case):
    facts, action, code = ENDS[case]
    assert decide(JobEnd(**facts))[:2] == (action, code)


@pytest.mark.parametrize("table", ["RULES", "OBSTACLES"])
def test_each_row_decides_some_case(monkeypatch, table):
    ends = [JobEnd(**facts) for facts, _, _ in ENDS.values()]
    expected = list(map(decide, ends))
    rows = getattr(decision, table)
    for row in rows[:-1] if table == "RULES" else rows:
        monkeypatch.setattr(decision, table, [other for other in rows if other is not row])
        assert list(map(decide, ends)) != expected, row.when


def account(preempted="None", limit="01:00:00", least="N/A"):
    return (
        "JobId=7 JobName=x PreemptTime=2099-01-01T00:00:00\n"
        f"   RunTime=00:10:00 TimeLimit={limit} TimeMin={least}\n"
        "   StartTime=2027-01-04T10:00:00 EndTime=2027-01-04T11:00:00\n"
        f"   PreemptEligibleTime=2027-01-04T10:00:00 PreemptTime={preempted}\n"
    )


@pytest.fixture
def ask(tmp_path):
    def answer(event="end", **facts):
        given = {"kind": "program", "scheduler": "slurm", "job": "7", "max_restarts": "100"}
        given |= {"job_file": f"{tmp_path}/job", "log": f"{tmp_path}/slurm-7.log", "restarts": "1"}
        lines = supervise.statements(LaunchReport(event=event, **given | facts))
        words = [value for _, name, value in lines if name == "words"]
        return {name: value for _, name, value in lines} | {"words": words}

    return answer


TIME_LIMIT = {"signals": "USR1,", "seconds_left": "100"}
STOPS = {
    "time limits": (TIME_LIMIT, False, 3),
    "a site's early signal": (
        TIME_LIMIT | {"seconds_left": "1800", "seconds_used": "84600"},
        False,
        3,
    ),
    "a long lead": (
        TIME_LIMIT | {"seconds_left": "900", "directives": "--signal=B:USR1@900"},
        False,
        3,
    ),
    "repeated steps": (TIME_LIMIT, True, 1),
    "repeated steps, and no word of the time": ({}, True, 1),
    "signals by hand": (TIME_LIMIT | {"seconds_left": "3000"}, True, None),
    "signals by hand, late in a long allocation": (
        TIME_LIMIT | {"seconds_left": "14400", "seconds_used": "72000"},
        True,
        None,
    ),
    "preemptions": (TIME_LIMIT | {"account": account("2027-01-04T10:59:00")}, True, None),
    "an earlier allocation's preemption": (
        TIME_LIMIT | {"account": account("2027-01-03T10:00:00")},
        True,
        1,
    ),
    "early stops, and no word of the time": ({}, False, None),
}


@pytest.mark.parametrize("case", STOPS)
def test_only_a_time_limit_without_progress_counts(ask, tmp_path, case):
    facts, has_repeated, last = STOPS[case]
    for allocation in range(1, 6):
        assert ask("begin")["action"] == "launch"
        record = job_record.read(tmp_path / "job")
        assert record.is_supervised
        job_record.write(
            tmp_path / "job", record._replace(is_preempted=True, has_repeated=has_repeated)
        )
        answer = ask(code="85", **facts)
        if allocation == last:
            assert (answer["action"], answer["code"]) == ("finish", "2")
            return
        assert answer["action"] == "requeue"
    assert last is None


def test_a_job_that_finishes_while_it_is_preempted_is_not_run_again(ask, tmp_path):
    job_record.write(tmp_path / "job", JobRecord(has_finished=True))
    assert ask(code="0", account=account("2027-01-04T10:30:00"))["code"] == "0"
    assert logs.status_of(tmp_path / "slurm-7.log") == ("7", 0)
    assert ask("begin")["action"] == "finish"
    assert not (tmp_path / "job").exists()


@pytest.mark.parametrize(
    "limit, least, expected",
    [("00:20:00", "00:05:00", "2:00:00"), ("02:00:00", "00:05:00", ""), ("00:20:00", "N/A", "")],
)
def test_a_limit_that_backfilling_has_lowered_is_raised(ask, limit, least, expected):
    facts = {"directives": "#SBATCH --time=2:00:00", "account": account(limit=limit, least=least)}
    assert ask(code="85", **facts)["full_time"] == expected


def test_a_task_submits_itself_with_the_environment_of_its_start(ask, monkeypatch, tmp_path):
    began_with = b"SLURM_JOB_ID=9\0SLURM_MEM_PER_CPU=1\0MINE=a\nb\0SLURM_EXPORT_ENV=NONE\0"
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(began_with)))
    assert ask(code="85", first_job="7_2", submitter="sbatch")["words"] == [
        *(
            "env",
            "-i",
            "MINE=a\nb",
            "HPCAI_FIRST_JOB=7_2",
            "HPCAI_SWEEP_INDEX=",
            "HPCAI_RESTARTS=2",
        ),
        *("sbatch", "--parsable", f"--output={tmp_path}/slurm-7.log", "--array=2"),
        "--export=HPCAI_FIRST_JOB,HPCAI_RESTARTS",
    ]


@pytest.mark.parametrize("status, code", [("7 0", 0), ("7 3", 3), ("", 1)])
def test_following_takes_the_result_of_the_run_before_slurms(monkeypatch, tmp_path, status, code):
    monkeypatch.setattr(slurm, "_await_end", lambda *_: {"7": ("PREEMPTED", "0:0")})
    Path(tmp_path, "slurm-7.status").write_text(status)
    assert slurm.follow("7", [tmp_path / "slurm-7.log"]) == code


@pytest.mark.parametrize("line", ["touch STOP", "sync; echo 'LSTOP = .TRUE.' > \"STOP\""])
@pytest.mark.parametrize("is_deleted, code", [(True, "0"), (False, "86")])
def test_a_stop_file_may_have_ended_a_restart(ask, monkeypatch, tmp_path, line, is_deleted, code):
    monkeypatch.chdir(tmp_path)
    facts = {"kind": "checkpoints", "checkpoints": "*.chk", "save_command": line}
    Path("STOP").touch()
    ask("begin", **facts)
    if is_deleted:
        Path("STOP").unlink()
    assert ask(code="0", **facts)["code"] == code


def test_a_doubt_that_comes_again_ends_the_job(ask):
    actions = []
    for _ in range(3):
        ask("begin", kind="training")
        answer = ask(kind="training", code="0", is_unanswered="1")
        actions.append(answer["action"])
    assert (actions, answer["code"]) == (["requeue", "requeue", "finish"], "2")


def test_the_scheduler_does_not_restart_a_training_that_never_resumes(ask, tmp_path):
    job_record.write(tmp_path / "job", JobRecord(is_preempted=True, can_resume=False))
    assert ask(code="85", state="COMPLETING")["action"] == "finish"
    assert ask("begin")["action"] == "finish"
