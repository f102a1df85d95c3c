"""job_histories.py FOLDER CLIENT SEED...: two experiments of a client go through random histories.

The laws: no start continues another experiment unasked, and the furthest complete state of each
stays on disk. A job that was preempted resumes there or later, and so does a new job that asks for
it. The experiments differ in an argument, a variable or their data, and may share their directory.
queue_histories.py has the law of exit codes.

A state counts the steps that each experiment has made in it. The clients are the real ones, on one rank.
The queue is a stand-in: each allocation is a forked child with the variables of a batch job, and an
audit hook kills it or fails its calls. For a program with its own checkpoints a few lines also take
the place of job.sh.
"""

import contextlib
import errno
import gc
import itertools
import json
import os
import random
import shutil
import signal
import sys
import traceback
import uuid
from dataclasses import dataclass
from pathlib import Path

import numpy as np

EVENTS = 14
SAVE_STEPS = 2
RECORDS = (".slurm-*", ".checkpoints-*", "**/_hpcai-*.json", "run-*/.job.json")


@dataclass
class Job:
    index: int
    number: int
    restarts: int = 0
    furthest: int = 0
    preempted_at: int = 0
    differs_in: str = "argument"
    asks: bool = False
    has_begun_anew: bool = False


class Own:
    """A client that keeps hpcai's checkpoints, with its default of `resume`."""

    def __init__(self, rng):
        self.keep = rng.choice([1, 2, 3])
        self.directory = rng.choice(["run-shared", "run-{}"])

    def checkpoints(self):
        return list(Path().glob("run-*/**/step-*"))

    def states(self):
        from hpcai.checkpoint import format, storage
        from hpcai.errors import CheckpointError

        for path in self.checkpoints():
            with contextlib.suppress(CheckpointError, ValueError):
                reader = format.open_checkpoint(storage.open_store(path.parent), path.name)
                reader.check()
                yield self.counts_of(reader)


class Run(Own):
    def counts_of(self, reader):
        import hpcai

        with hpcai.Run(None, hpcai.comm.alone(), resume=reader.path, quiet=True) as run:
            return run.track(counts=np.zeros(2))

    def train(self, index, on_step):
        import hpcai

        options = {"checkpoint_steps": SAVE_STEPS, "keep_checkpoints": self.keep, "quiet": True}
        with hpcai.Run(self.directory.format(index), hpcai.comm.alone(), **options) as run:
            counts = run.track(counts=np.zeros(2))
            for _ in run.steps(10**6):
                on_step(counts)
                counts[index] += 1


class Fit(Own):
    """The learning rate says whose a checkpoint is."""

    RATES = (0.01, 0.02)

    def counts_of(self, reader):
        return np.eye(2)[self.RATES.index(reader.meta["options"]["lr"])] * reader.step

    def train(self, index, on_step):
        import hpcai

        x = np.ones((4000, 2), np.float32)
        y = np.arange(4000) % 2
        options = {"checkpoint_steps": SAVE_STEPS, "keep_checkpoints": self.keep, "steps": 1000}
        options |= {"hidden": (2,), "batch": 1, "lr": self.RATES[index]}
        options["run_dir"] = self.directory.format(index)

        def after_step(values):
            on_step(np.eye(2)[index] * (values["step"] - 1))

        hpcai.fit("mlp", (x, y, x, y), comm=hpcai.comm.alone(), after_step=after_step, **options)


class Lightning:
    """Both jobs have one root folder, and no ckpt_path."""

    def __init__(self, rng):
        import lightning  # noqa: F401

        self.directory = rng.choice([None, "shared", "own-{}"])
        self.options = {"save_last": rng.random() < 0.5, "every_n_train_steps": SAVE_STEPS}
        self.options["enable_version_counter"] = rng.random() < 0.5

    def checkpoints(self):
        return [path for path in Path().rglob("*.ckpt") if not path.is_symlink()]

    def states(self):
        import torch

        for path in self.checkpoints():
            yield torch.load(path, weights_only=False)["state_dict"]["counts"].numpy()

    def train(self, index, on_step):
        import lightning
        import torch

        from hpcai.torch import frameworks

        frameworks.install()

        class Model(lightning.LightningModule):
            def training_step(self, x):
                on_step(self.counts.numpy())
                self.counts[index] += 1
                return self.net(x).sum()

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.1)

        model = Model()
        model.net = torch.nn.Linear(1, 1)
        model.register_buffer("counts", torch.zeros(2))
        directory = self.directory and self.directory.format(index)
        saving = lightning.pytorch.callbacks.ModelCheckpoint(directory, **self.options)
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        trainer = lightning.Trainer(max_steps=1000, callbacks=[saving], **quiet)
        trainer.fit(model, torch.utils.data.DataLoader(torch.ones(5, 1)))


class Trainer:
    """Both jobs have one output_dir, and pass on args.resume_from_checkpoint."""

    def __init__(self, rng):
        from transformers import Trainer, TrainingArguments  # noqa: F401

        self.limit = rng.choice([None, 1, 2])

    def checkpoints(self):
        return [path.parent for path in Path().rglob("trainer_state.json")]

    def states(self):
        import safetensors.numpy

        for path in self.checkpoints():
            with contextlib.suppress(ValueError, FileNotFoundError):
                json.loads((path / "trainer_state.json").read_text())
                yield safetensors.numpy.load_file(path / "model.safetensors")["counts"]

    def train(self, index, on_step):
        import torch
        import transformers

        from hpcai.torch import frameworks

        frameworks.install()

        class Model(torch.nn.Linear):
            def forward(self, x):
                on_step(self.counts.numpy())
                self.counts[index] += 1
                return {"loss": super().forward(x).sum()}

        model = Model(1, 1)
        model.register_buffer("counts", torch.zeros(2))
        options = {"save_steps": SAVE_STEPS, "save_total_limit": self.limit, "max_steps": 1000}
        quiet = {"use_cpu": True, "disable_tqdm": True, "report_to": []}
        args = transformers.TrainingArguments("out", **options, **quiet)
        trainer = transformers.Trainer(model, args, train_dataset=[{"x": torch.ones(1)}] * 40)
        trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)


class Program:
    """A program with its own checkpoints, under `hpcai submit --checkpoints`."""

    def __init__(self, rng):
        self.layout = rng.choice(["numbered", "directories", "last and best"])

    def checkpoints(self):
        return list(Path().glob("out-*/*.chk"))

    def states(self):
        for path in Path().glob("**/*.chk*"):
            with contextlib.suppress(ValueError, FileNotFoundError):
                yield self._read(path)

    def _read(self, path):
        return np.array(json.loads((path / "state" if path.is_dir() else path).read_text()))

    def _write(self, path, counts):
        partial = path.with_name("partial")
        shutil.rmtree(partial, ignore_errors=True)
        if self.layout == "directories":
            partial.mkdir()
        file = partial / "state" if partial.is_dir() else partial
        file.write_text(json.dumps(counts.tolist()) + " " * 99)
        shutil.rmtree(path, ignore_errors=True)
        partial.replace(path)

    def _work(self, index, on_step, checkpoint):
        counts = self._read(Path(checkpoint)) if checkpoint else np.zeros(2)
        folder = Path(f"out-{index}")
        folder.mkdir(exist_ok=True)
        asked = []
        signal.signal(signal.SIGUSR1, lambda *_: asked.append(True))
        while not asked:
            on_step(counts)
            counts[index] += 1
            step = int(counts[index])
            if self.layout == "last and best":
                for name in ("best", "last") if step < 3 else ("last",):
                    self._write(folder / f"{name}.chk", counts)
            elif asked or step % SAVE_STEPS == 0:
                self._write(folder / f"step-{100 * step}.chk", counts)
                by_time = sorted(folder.glob("step-*00.chk"), key=os.path.getmtime)
                for old in by_time[:-3]:
                    shutil.rmtree(old) if old.is_dir() else old.unlink()

    def train(self, index, on_step):
        from hpcai.submit import supervise
        from hpcai.submit.request import LaunchReport

        def decide(event, **more):
            facts = {"kind": "checkpoints", "scheduler": "slurm", "job": "7", "max_restarts": "99"}
            facts |= {"job_file": os.environ["HPCAI_JOB_FILE"], "checkpoints": f"out-{index}/*.chk"}
            report = LaunchReport(
                event=event, restarts=os.environ["SLURM_RESTART_COUNT"], **facts, **more
            )
            lines = supervise.statements(report, ["{checkpoint}"])
            print(*(line.value for line in lines), sep="\n")
            values = {name: value for _, name, value in lines}
            if "code" in values:
                sys.exit(int(values["code"]))
            return values.get("words")

        checkpoint = decide("begin")
        while True:
            try:
                self._work(index, on_step, checkpoint)
            except OSError:
                checkpoint = decide("end", code="1")
            else:
                decide("end", code="0", signals="USR1,")


CLIENTS = {"run": Run, "fit": Fit, "lightning": Lightning, "trainer": Trainer, "program": Program}


def plant(fault, countdown):
    """Let the calls on this folder's files fail after so many."""
    here = os.getcwd()
    calls = itertools.count()

    def hook(event, arguments):
        if event not in ("open", "os.rename", "os.remove", "os.mkdir", "os.symlink", "os.scandir"):
            return
        if isinstance(arguments[0], int) or not os.path.abspath(arguments[0]).startswith(here):
            return
        creates = event == "os.mkdir" or (event == "open" and arguments[2] & os.O_CREAT)
        reads = event in ("open", "os.scandir") and not creates
        if fault == "kill" and not reads and next(calls) == countdown:
            os.kill(os.getpid(), signal.SIGKILL)
        if fault == "full disk" and creates and next(calls) >= countdown:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        if fault == "passing error" and reads and next(calls) == countdown % 8:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    sys.addaudithook(hook)


def choose_experiment(job):
    """Make this process a new start, in which only one thing shows which experiment it is."""
    sys.argv[:] = ["train"]
    if job.differs_in == "argument":
        sys.argv.append(f"--fold={job.index}")
    elif job.differs_in == "variable":
        os.environ["FOLD"] = str(job.index)
    else:
        Path("../data.csv").write_text(str(job.index))
    os.environ.pop("HPCAI_RESUME", None)
    if job.asks:
        os.environ["HPCAI_RESUME"] = "auto"
    if continuation := sys.modules.get("hpcai.run.queue.continuation"):
        continuation._PROCESS = continuation._lineage = uuid.uuid4().hex  # a fork has inherited it


def allocation(client, job, steps, fault, countdown):
    """Run in a child. Return its exit code, the state before each step, and its log."""
    log, trace = Path("..", "log"), Path("..", "states")
    trace.write_text("[]")
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return code, json.loads(trace.read_text()), log.read_text()
    code = 1
    try:
        for stream in (1, 2):
            os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND), stream)
        signal.alarm(200)
        choose_experiment(job)
        os.environ["HPCAI_JOB_FILE"] = os.path.abspath(f".slurm-{job.number}")
        os.environ.update(SLURM_JOB_ID=str(job.number), SLURM_RESTART_COUNT=str(job.restarts))
        os.environ.update(SLURM_NTASKS="1", SLURM_JOB_NAME="train")
        states = []
        trace_file = os.open(trace, os.O_WRONLY)

        def on_step(counts):
            states.append(counts.tolist())
            os.pwrite(trace_file, json.dumps(states).encode(), 0)  # a thread may be killed
            if len(states) == steps:
                signal.raise_signal(signal.SIGUSR1)

        plant(fault, countdown)
        client.train(job.index, on_step)
    except BaseException as error:
        traceback.print_exc()
        code = getattr(error, "exit_code", getattr(error, "code", 1))
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def meddle(client, rng):
    """Do what users and file systems do to old checkpoints."""
    checkpoints = sorted(client.checkpoints())
    if not checkpoints:
        return "nothing"
    path = rng.choice(checkpoints)
    what = rng.choice(["new times", "touch", "evaluate", "copy"])
    files = sorted(one for one in Path().rglob("*") if not one.name.startswith("_writing"))
    if what == "new times":  # as after cp -r
        for place, file in enumerate(rng.sample(files, len(files))):
            os.utime(file, (10**9 + 5 * place,) * 2, follow_symlinks=False)
    elif what == "touch":
        for file in (path, *path.glob("*")):
            file.touch()
    elif what == "evaluate" and path.is_dir():
        (path / "results.json").write_text("{}")
    elif what == "copy" and isinstance(client, Program):
        copy = path.with_name(f"saved-{path.name}")
        if not copy.exists() and not path.name.startswith("saved"):
            (shutil.copytree if path.is_dir() else shutil.copy)(path, copy)
    return f"{what} {path}"


def check(client, jobs):
    states = list(client.states())
    assert not any(state.all() for state in states), f"a job has continued another's: {states}"
    for job in jobs:
        furthest = max((int(state[job.index]) for state in states), default=0)
        assert furthest >= job.furthest, f"job {job.index} had step {job.furthest}, now {furthest}"
        job.furthest = furthest


def history(name, seed, trace):
    rng = random.Random(f"{name} {seed}")
    client = CLIENTS[name](rng)
    trace.append(vars(client))
    numbers = itertools.count(3)
    differs_in = rng.choice(["argument", "variable", "data"])
    jobs = [Job(0, 1, differs_in=differs_in), Job(1, 2, differs_in=differs_in)]
    # Lightning's records lie in one root folder, wherever its checkpoints go.
    is_shared = "{}" not in client.directory if isinstance(client, Own) else name != "program"
    started = set()
    for _ in range(EVENTS):
        job = jobs[rng.random() < 0.35]
        fault = rng.choice(["", "", "", "kill", "kill", "full disk", "passing error", "damage"])
        if job.asks and is_shared and started - {job.index}:  # the other has come between
            job.asks = False
            job.preempted_at = 0
        if rng.random() < 0.4:
            trace.append(meddle(client, rng))
        records = sorted(path for pattern in RECORDS for path in Path().glob(pattern))
        damaged = rng.choice(records) if fault == "damage" and records else None
        if damaged:
            text = damaged.read_text()
            damaged.write_text(broken := text[: rng.randrange(1, len(text))])

        steps, countdown = rng.randint(1, 7), rng.randrange(25)
        code, states, log = allocation(client, job, steps, fault, countdown)
        first = states[0] if states else None
        trace.append(f"{job}, {fault} {damaged or countdown}, {steps} steps: {first}, code {code}")
        assert not (first and first[1 - job.index]), "it has resumed the other job's state"
        assert not first or first[job.index] >= job.preempted_at, "it has gone back"
        assert not first or first[job.index] <= job.furthest, "it has steps that it never made"
        # The pattern of a program's checkpoints is the user's word.
        if first and not (job.restarts or job.asks or name == "program"):
            assert not first[job.index], "a new job has continued unasked"
            job.has_begun_anew |= job.furthest > 0
        is_refused = code == 2 and "HPCAI_RESUME=auto" in log and not states
        assert not (is_refused and job.preempted_at), "a job cannot continue its own work"
        if damaged and damaged.exists() and damaged.read_text() == broken:
            is_named = damaged.name in log
            assert code == 85 or is_refused or is_named, "the error does not name the record"
            damaged.write_text(text)
        elif not fault:
            is_stopped = code == 85 or "is not requeued" in log
            assert is_stopped or is_refused, "an undisturbed allocation has failed"
        check(client, jobs)
        started.add(job.index)
        if code == 85 and fault != "full disk":
            job.preempted_at = int(states[steps - 1][job.index]) + 1
        if code in (85, -signal.SIGKILL) and rng.random() < 0.7:
            job.restarts += 1
        else:
            job.number, job.restarts = next(numbers), 0
            # A careful user asks only where the variable can mean nothing but her own experiment.
            is_unique = not job.has_begun_anew and not (is_shared and len(started) > 1)
            job.asks = is_unique and rng.random() < 0.7
            if not (job.asks or name == "program"):
                job.preempted_at = 0


def main(folder, name, *seeds):
    CLIENTS[name](random.Random())  # for its imports
    if name in ("lightning", "trainer"):
        import torch._dynamo  # noqa: F401

        import hpcai.torch
    import hpcai.train.api  # noqa: F401

    gc.freeze()
    for seed in seeds:
        work = Path(folder, f"{name}-{seed}", "work")
        work.mkdir(parents=True)
        os.chdir(work)
        trace = []
        try:
            history(name, seed, trace)
        except AssertionError as error:
            print(*trace, Path("../log").read_text()[-1500:], f"seed {seed}: {error}", sep="\n")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
