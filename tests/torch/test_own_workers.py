"""A command that trains in processes of its own is noticed, and other subprocesses are left alone."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = command.needs_mpirun

from hpcai.torch.launcher import own_workers  # noqa: E402

TRAIN = """
import os, sys, time, torch, torch.distributed as dist

def wait():
    for _ in range(600):
        if "the same training" in open("log").read():
            break
        time.sleep(0.1)

def train(has_group, waits, **group):
    torch.manual_seed(int(os.environ["RANK"]) if "by_rank" in sys.argv else 0)
    model = torch.nn.Linear(1, 1)
    if has_group:
        dist.init_process_group("gloo", **group)
    optimizer = torch.optim.SGD(model.parameters())
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    time.sleep(3 * ("slow" in sys.argv))
    if waits:
        wait()
    print("trained", flush=True)

if __name__ == "__main__":
    train("group" in sys.argv, "waits" in sys.argv)
"""

START = """
import multiprocessing, os, shlex, subprocess, sys
import train
rank = os.environ["RANK"]
python = [sys.executable]
options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
torchrun = [*python, "-m", "torch.distributed.run", *options]
waits = ["train.py", "group", "waits"]

def processes(method, count, *args):
    group = {"init_method": f"file://{os.getcwd()}/{rank}", "world_size": count}
    start = multiprocessing.get_context(method).Process
    workers = [start(target=train.train, args=args, kwargs=group | {"rank": i}) for i in range(count)]
    [worker.start() for worker in workers]
    [worker.join() for worker in workers]

if __name__ == "__main__":
"""

LINE = "mpirun -n 2 python -m hpcai.torch train.py"
SPAWN = "torch.multiprocessing.spawn"
GROUP = "train.dist.init_process_group('gloo')"  # as `trl sft` makes one by parsing its arguments
REPEATED = "several ranks seem to start the same training"
UNSAVED = "A preemption will not save that training"

TWICE = {
    "torchrun": ("sys.exit(subprocess.call([*torchrun, *waits]))", LINE),
    "after a group": (f"{GROUP}; subprocess.run([*torchrun, *waits])", LINE),
    "shell": ("os._exit(os.system(shlex.join([*torchrun, *waits])))", LINE),
    "torchrun's main": ("import torch.distributed.run as r; r.main([*options, *waits])", LINE),
    "no optimizer": (
        "subprocess.run([*torchrun, '--no-python', *python, '-c', 'import train; train.wait()'])",
        SPAWN,
    ),
    "exec": ("os.execv(sys.executable, [*torchrun, *waits])", LINE),
    "own variables": (
        "subprocess.run([*torchrun, *waits], env={'GLOO_SOCKET_IFNAME': 'lo'})",
        LINE,
    ),
    "no group": ("subprocess.run([*python, '-u', 'train.py', 'waits'])", LINE),
    "fork": ("processes('fork', 2, True, True)", SPAWN),
    "spawn": ("processes('spawn', 2, True, True)", SPAWN),
}

ONCE = {
    "one rank": (1, "subprocess.run([*python, 'train.py']); sys.exit(0)"),
    "after a group": (1, f"{GROUP}; subprocess.run([*python, 'train.py'])"),
    "copied variables": (
        1,
        f"{GROUP}; subprocess.run([*python, 'train.py', 'slow'], env=dict(os.environ))",
    ),
    "one rank's exec": (1, "os.execv(sys.executable, [*python, 'train.py'])"),
    "isolated": (1, "subprocess.run([*python, '-I', 'train.py'])"),
    "one group": (2, "subprocess.run([*python, 'train.py', 'group'])"),
    "only rank 0": (2, "rank == '0' and subprocess.run([*torchrun, 'train.py', 'group'])"),
    "other arguments": (2, "subprocess.run([*python, 'train.py', rank])"),
    "other variables": (
        2,
        "subprocess.run([*python, 'train.py'], env=os.environ | {'SEED': rank})",
    ),
    "reads its rank": (2, "subprocess.run([*python, 'train.py', 'by_rank'])"),
    "a function": (2, "processes('fork', 1, False, False)"),
    "a function with a group": (2, "processes('fork', 1, True, False)"),
    "torchrun with other variables": (
        2,
        "subprocess.run([*torchrun, 'train.py', 'group'], env=os.environ | {'SEED': rank})",
    ),
}


def with_promise(cases, name):
    return [pytest.param(each, marks=[pytest.mark.promise] * (each == name)) for each in cases]


@pytest.fixture
def launch(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(TRAIN)

    def run(ranks, *lines, **variables):
        Path("wrapper.py").write_text(START + "".join(f"    {line}\n" for line in lines))
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "HPCAI_RANKS_PER_NODE": "1"}
        return command.run(ranks, "wrapper.py", program=("-m", "hpcai.torch"), **variables)

    return run


@pytest.mark.parametrize("name", TWICE)
def test_a_command_that_trains_twice_is_told_so(launch, name):
    line, cure = TWICE[name]
    code, _, _ = launch(
        2, "os.dup2(os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)", line
    )
    log = Path("log").read_text()
    assert (code, log.count(REPEATED)) == (0, 1), log
    assert cure in log.partition(REPEATED)[2]


@pytest.mark.parametrize("name", with_promise(ONCE, "one rank"))
def test_another_training_is_told_first_that_it_will_not_be_saved(launch, name):
    ranks, line = ONCE[name]
    code, out, err = launch(ranks, "os.dup2(2, 1)", line)
    assert (code, out, err.count(UNSAVED)) == (0, "", 1), err
    assert REPEATED not in err
    assert err.index(UNSAVED) < err.rindex("trained")


def test_ordinary_subprocesses_are_left_alone(launch, tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text("MARK = 'mine'")
    looks = (
        "import sitecustomize, sys; print(sitecustomize.MARK + str('worker_site' in str(sys.path)))"
    )
    path = os.pathsep.join(filter(None, [str(tmp_path / "site"), os.environ.get("PYTHONPATH")]))
    code, out, err = launch(
        2,
        f"subprocess.run([*python, '-c', {looks!r}])",
        "subprocess.run([*python, '-c', 'import torch'])",
        "early = subprocess.Popen([*python, '-c', 'import train; input(); train.train(0, 0)'], stdin=-1)",
        GROUP,
        "subprocess.run([*python, '-I', '-c', 'import time, torch; time.sleep(2)'])",
        "train.train(False, False)",
        "early.communicate(b'go')",
        "processes('fork', 1, False, False)",
        f"assert subprocess.getoutput('echo $PYTHONPATH') == {path!r}",
        PYTHONPATH=path,
    )
    assert (code, out.count("mineFalse"), out.count("trained")) == (0, 2, 6), err
    assert "warning: the program" not in err


@pytest.mark.parametrize("end", ["sys.exit(0)", "os._exit(0)"])
def test_a_command_that_leaves_its_workers_behind_is_told_so(launch, end):
    code, _, err = launch(1, "subprocess.Popen(['sleep', '2'])", end)
    assert (code, err.count("never used the hpcai backend")) == (0, 1), err


def test_after_exec_the_first_rank_to_end_kills_no_other(launch):
    script = "sleep $((3 * (1 - RANK))); echo ended"
    result, out, err = launch(2, f"os.execlp('sh', 'sh', '-c', {script!r})")
    assert (result, out.count("ended")) == (0, 2), err


EXECS = [
    "os.execl('/bin/sh', *words)",
    "os.execlpe('sh', *words, os.environ)",
    "os.symlink('/bin/sh', 'here'); os.execv('here', words)",
    "os.execve(os.open('/bin/sh', os.O_RDONLY), words, os.environ)",
]


@pytest.mark.parametrize("call", EXECS)
def test_a_rank_may_wait_for_the_program_that_another_executes(launch, call):
    code, _, err = launch(
        2,
        "words = ['sh', '-c', 'touch converted; exit 7']",
        f"if rank == '0': {call}",
        "while not os.path.exists('converted'): train.time.sleep(0.1)",
    )
    assert code == 7, err


def test_exec_on_another_thread_is_refused(launch):
    thread = "threading.Thread(target=os.execlp, args=('true', 'true'))"
    code, _, err = launch(2, f"import threading; {thread}.start()")
    assert (code, "use subprocess.run" in err) == (1, True), err


def test_a_worker_that_fails_before_its_first_step_gives_the_line_too(launch):
    Path("early.py").write_text("import time, torch; time.sleep(3); 1 / 0")
    code, _, err = launch(1, "sys.exit(subprocess.call([*python, 'early.py', '--lr', '1']))")
    assert (code, "mpirun -n 1 python -m hpcai.torch early.py --lr 1" in err) == (1, True), err


@pytest.mark.parametrize("rank", ["", "2 nobody-listens"])
def test_a_compiled_step_is_whole_in_a_process_without_its_rank(rank):
    """A job that a rank has submitted inherits its variables."""
    program = (
        "import torch; x = torch.ones(1, requires_grad=True); x.grad = torch.ones(1)\n"
        "optimizer = torch.optim.SGD([x], 0.5)\n"
        "torch.compile(lambda: optimizer.step(), backend='eager')(); optimizer.step(); print(x.item())"
    )
    variables = command.environment(PYTHONPATH=own_workers.SITE, _HPCAI_RANK=rank)
    done = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True)
    assert (done.stdout, b"hpcai" in done.stderr) == (b"0.0\n", False)
