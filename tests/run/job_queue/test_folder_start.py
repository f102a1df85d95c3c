"""Which start continues a run's folder: the trainer, fit and Run, with their defaults."""

import signal
import uuid

import numpy as np
import pytest

import hpcai
from hpcai.common import job_record
from hpcai.errors import CheckpointError, Preempted, UsageError
from hpcai.run.queue import continuation, folder_start, requeue
from hpcai.submit import checks
from hpcai.submit.decision import JobEnd, decide
from hpcai.train.__main__ import main
from hpcai.train.planning.files import read_options
from tests.support.run.run import saved

pytestmark = pytest.mark.promise

X = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
DATA = (X, (X[:, 0] > 0).astype(np.int64)) * 2


@pytest.fixture(autouse=True)
def resumes_are_asked_for():
    """Replace the folder's fixture: nothing asks here."""


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Return a function that makes this process a new start, by hand or in a job."""
    monkeypatch.chdir(tmp_path)

    def begin(job="", restarts=0, asks=False):
        monkeypatch.setattr(continuation, "_PROCESS", uuid.uuid4().hex)
        monkeypatch.setattr(continuation, "_lineage", continuation._PROCESS)
        folder_start._stages.clear()
        requeue._allocation_of.cache_clear()
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))
        monkeypatch.delenv("HPCAI_RESUME", raising=False)
        if asks:
            monkeypatch.setenv("HPCAI_RESUME", "auto")

    begin()
    yield begin
    requeue._allocation_of.cache_clear()


def stop_at(step, last):
    if step == last:
        signal.raise_signal(signal.SIGUSR1)


def run(rate=1.0, stop=None, folder="run", **settings):
    """Return the steps made, from 1, and the result."""
    made = []
    with hpcai.Run(folder, hpcai.comm.alone(), quiet=True, **settings) as loop:
        total = loop.track(total=np.zeros(1))
        for step in loop.steps(6):
            total += rate
            made.append(step + 1)
            stop_at(step + 1, stop)
    return made, total[0]


def fit(rate=1.0, stop=None, folder="run", steps=6, **settings):
    """As `run`."""
    made = []

    def after_step(values):
        made.append(values["step"])
        stop_at(values["step"] + 1, stop)  # the next step votes

    options = {"steps": steps, "batch": 8, "lr": rate / 10, "run_dir": folder} | settings
    trained = hpcai.fit("softmax", DATA, comm=hpcai.comm.alone(), after_step=after_step, **options)
    return made, trained.summary["test_loss"]


def preempted(client, **settings):
    with pytest.raises(Preempted):
        client(stop=3, **settings)


CLIENTS = pytest.mark.parametrize("client", [run, fit])


@CLIENTS
@pytest.mark.parametrize("store", [None, "elsewhere", "memory://{}"])
def test_a_requeue_continues_with_the_defaults(start, client, store):
    pytest.importorskip("fsspec")
    store = store and store.format(uuid.uuid4().hex)
    _, *undisturbed = client(folder="other")
    start("7")
    preempted(client, checkpoint_dir=store)
    start("7", restarts=1)
    assert client(checkpoint_dir=store) == ([4, 5, 6], *undisturbed)
    start("7", restarts=2)
    assert client(checkpoint_dir=store) == ([], *undisturbed)


@CLIENTS
def test_the_variable_continues_by_hand_and_in_a_new_job(start, client):
    preempted(client)
    start("8", asks=True)
    assert client()[0] == [4, 5, 6]


@pytest.mark.parametrize("job", ["", "7", "8"])
@pytest.mark.parametrize("stop", [3, None])
def test_run_refuses_a_second_experiment_and_names_both_ways(start, tmp_path, job, stop):
    start("7")
    preempted(run) if stop else run()
    start(job)
    with pytest.raises(UsageError, match="resume='auto'.*HPCAI_RESUME=auto.*resume='never'"):
        run(rate=2)
    assert saved(tmp_path / "run") == [stop or 6]
    assert run(rate=2, resume="never") == ([1, 2, 3, 4, 5, 6], 12)
    assert saved(tmp_path / "run/previous-1") == [stop or 6]


@pytest.mark.parametrize("asks", [False, True])
def test_run_refuses_the_next_fold_in_its_directory(start, asks):
    if asks:
        preempted(run)
    start(asks=asks)
    run()
    with pytest.raises(UsageError, match="expected no earlier run"):
        run(rate=2)


@pytest.mark.parametrize("asks", [False, True])
def test_a_start_that_died_before_it_saved_is_no_work(start, asks):
    start("7")
    with pytest.raises(TypeError):
        run(rate=None)
    start("7", restarts=1)
    preempted(run)
    start(asks=True) if asks else start("7", restarts=2)
    assert run() == ([4, 5, 6], 6)


def test_submit_refuses_a_directory_with_a_run_before_it_queues(start):
    fit()
    with pytest.raises(UsageError, match="expected no earlier run.*--resume auto"):
        checks.check_folder(read_options(["--run-dir=run"]))
    for word in ("auto", "never"):
        checks.check_folder(read_options(["--run-dir=run", f"--resume={word}"]))


def test_a_requeue_gives_no_run_the_state_of_a_later_one(start):
    start("7")
    run()
    with pytest.raises(Preempted), hpcai.Run("run", hpcai.comm.alone(), resume="auto") as loop:
        total = loop.track(total=np.zeros(1))
        for step in loop.steps(20):
            total += 100
            stop_at(step, 10)
    start("7", restarts=1)
    with pytest.raises(UsageError, match="expected no earlier run"):
        run()


def test_a_stop_that_another_run_has_followed_stays_in_a_requeue(start, tmp_path, monkeypatch):
    def stop_early():
        with hpcai.Run("first", hpcai.comm.alone(), quiet=True) as loop:
            total = loop.track(total=np.zeros(1))
            for step in loop.steps(100):
                total += 1
                if step == 4:
                    loop.request_stop()
        return total[0]

    monkeypatch.setenv("HPCAI_JOB_FILE", str(tmp_path / "job"))
    start("7")
    assert stop_early() == 5
    preempted(run)
    start("7", restarts=1)
    assert (stop_early(), run()) == (5, ([4, 5, 6], 6))


def test_a_job_s_next_command_keeps_the_request_for_a_requeue(start, tmp_path, monkeypatch):
    monkeypatch.setenv("HPCAI_JOB_FILE", str(tmp_path / "job"))
    job_record.write(tmp_path / "job", job_record.JobRecord().for_new_allocation())
    start("7")
    preempted(run)
    start("7")
    run(folder="next")
    assert job_record.read(tmp_path / "job").client == "stopped"


@pytest.mark.parametrize("has_handler", [False, True])
def test_a_finished_run_is_no_word_of_a_program_that_answers_signals(
    start, tmp_path, monkeypatch, has_handler
):
    at_exit = []
    monkeypatch.setattr(requeue.atexit, "register", at_exit.append)
    monkeypatch.setenv("HPCAI_JOB_FILE", str(tmp_path / "job"))
    start("7")
    run()
    with monkeypatch.context() as patch:
        patch.setattr(signal, "getsignal", lambda _: stop_at if has_handler else signal.SIG_DFL)
        at_exit[-1]()
    record = job_record.read(tmp_path / "job")
    end = JobEnd(client=record.client, has_own_handler=record.has_own_handler)
    assert decide(end)[:2] == ("finish", 0)
    assert decide(end._replace(is_signaled=True)).action == ("requeue" if has_handler else "finish")


def test_the_variable_continues_a_run_within_its_process(start):
    start(asks=True)
    preempted(run)
    assert run() == ([4, 5, 6], 6)
    assert run() == ([], 6)


@CLIENTS
def test_a_requeue_finds_the_run_that_another_start_has_set_aside(start, tmp_path, client):
    _, *undisturbed = client(folder="other")
    start("7")
    preempted(client)
    start("8")
    assert client(rate=2, resume="never")[0][0] == 1
    others = (tmp_path / "run/summary.json").read_bytes()
    start("7", restarts=1)
    assert client() == ([4, 5, 6], *undisturbed)
    assert (tmp_path / "run/summary.json").read_bytes() == others


@pytest.mark.parametrize("again", [{"job": "7", "restarts": 1}, {"asks": True}])
@pytest.mark.parametrize("rates", [(1, 2), (1, 1)])
def test_a_finished_stage_stays_finished(start, again, rates):
    results = [fit(rate, folder="other")[1:] for rate in rates]
    start(again.get("job", ""))
    fit(rates[0])
    preempted(fit, rate=rates[1])
    start(**again)
    assert [fit(rate) for rate in rates] == [([], *results[0]), ([4, 5, 6], *results[1])]


@CLIENTS
def test_a_branch_sets_the_run_in_its_directory_aside(start, tmp_path, client):
    preempted(client, folder="base")
    start()
    client(rate=2)
    finished = {
        path: path.read_bytes() for path in (tmp_path / "run").rglob("*.[js]*") if path.is_file()
    }
    start()
    assert client(resume="base")[0] == [4, 5, 6]
    for path, content in finished.items():
        assert (
            tmp_path / "run/previous-1" / path.relative_to(tmp_path / "run")
        ).read_bytes() == content


@CLIENTS
def test_a_branch_is_refused_by_a_store_of_another_run(start, client):
    preempted(client, folder="base")
    client(checkpoint_dir="store")
    with pytest.raises(CheckpointError, match="store has checkpoints of an earlier run"):
        client(resume="base", checkpoint_dir="store")


@CLIENTS
@pytest.mark.parametrize("again", [{"job": "7", "restarts": 1}, {"asks": True}])
def test_a_restarted_branch_continues_its_own_checkpoint(start, client, again):
    preempted(client, folder="base")
    start("7")
    with pytest.raises(Preempted):
        client(stop=5, resume="base")
    start(**again)
    assert client(resume="base")[0] == [6]


def test_a_second_experiment_from_the_same_checkpoint_is_refused(start):
    preempted(run, folder="base")
    with pytest.raises(Preempted):
        run(stop=5, resume="base")
    start()
    with pytest.raises(UsageError, match="began at base too.*HPCAI_RESUME=auto"):
        run(rate=2, resume="base")


def test_a_submitted_trainer_neither_takes_nor_moves_a_run(start, tmp_path, monkeypatch, capsys):
    words = ["--steps=2", "--hidden=4", "--run-dir=run"]
    assert main(words) == 0
    start("7")
    monkeypatch.setenv("HPCAI_JOB_FILE", str(tmp_path / "job"))
    job_record.write(tmp_path / "job", job_record.JobRecord().for_new_allocation())
    assert main([*words, "--lr=0.5"]) == 2
    assert "--resume auto" in capsys.readouterr().err
    assert not (tmp_path / "run/previous-1").exists()
