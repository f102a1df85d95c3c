"""two_jobs.py FOLDER NAME...: stories of jobs that share a directory, each in FOLDER/NAME.

A rank takes long to import the frameworks, so one process plays all starts of all stories. Each
start leaves its first step, its ending and hpcai's lines in FOLDER/NAME.RANK.json.
"""

import gc
import json
import logging
import os
import signal
import sys
import warnings
from pathlib import Path

import lightning
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint

from hpcai.errors import UsageError
from hpcai.run.queue import continuation, ownership, requeue, signals
from hpcai.torch.backend import backends
from hpcai.torch.frameworks import lightning_files

RANK = int(os.environ["RANK"])
SAMPLES = torch.ones(48, 1)
starts = []


def start(program, arguments="", job=0, restarts=0, signal_step=0, asks=False, **options):
    """Run a program as a new process of this job would."""
    sys.argv[:] = ["train.py", *arguments.split()]
    for name in ("HPCAI_JOB_FILE", "SLURM_JOB_ID", "SLURM_NTASKS"):
        os.environ.pop(name, None)
    if job:  # with SLURM_NTASKS Lightning takes a link by itself, also under mpirun
        os.environ.update(HPCAI_JOB_FILE=os.path.abspath(f".job-{job}"), SLURM_JOB_ID=str(job))
        os.environ.update(SLURM_NTASKS=os.environ["WORLD_SIZE"])
    os.environ["SLURM_RESTART_COUNT"] = str(restarts)
    os.environ["HPCAI_RESUME"] = "auto" if asks else ""
    continuation._PROCESS = continuation._lineage = f"start {len(starts)}"
    ownership._ended.clear()
    ownership._failed.clear()
    requeue._allocation_of.cache_clear()
    lightning_files.finished_folders.clear()
    signals.forget_recorded()
    outcome = {"first": [], "said": [], "ending": "finished", "signal_step": signal_step}
    starts.append(outcome)
    try:
        program(outcome, **options)
    except SystemExit as stop:
        outcome["ending"] = stop.code
    except (UsageError, InterruptedError) as error:
        outcome["ending"] = str(error)
    torch.distributed.barrier()
    outcome["files"] = sorted(str(path) for path in Path().rglob("*"))
    torch.distributed.barrier()


def on_rank_0(change):
    if RANK == 0:
        change()
    torch.distributed.barrier()


class Module(lightning.LightningModule):
    def __init__(self, data="data"):
        super().__init__()
        self.save_hyperparameters()
        self.net = torch.nn.Linear(1, 1)
        self.register_buffer("steps", torch.zeros(()))

    def on_train_start(self):
        starts[-1]["first"].append(int(self.steps))

    def training_step(self, x):
        self.steps += 1
        if self.steps == starts[-1]["signal_step"] and self.may_stop:
            signal.raise_signal(signal.SIGUSR1)
        return self.net(x).sum()

    def on_test_start(self):
        starts[-1]["tested"] = int(self.steps)

    def test_step(self, x):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(outcome, directories=("ckpt",), data="data", saving=(), tests=False, **given):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    for directory in directories:
        keeper = ModelCheckpoint(directory, **dict(saving))
        trainer = lightning.Trainer(max_steps=8, callbacks=[keeper], **quiet)
        model = Module(data)
        model.may_stop = directory == directories[-1]
        loader = torch.utils.data.DataLoader(SAMPLES[:8])
        trainer.test(model, loader, verbose=False) if tests else trainer.fit(model, loader, **given)


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}


class Watch(transformers.TrainerCallback):
    def __init__(self, dies_at):
        self.dies_at = dies_at

    def on_train_begin(self, args, state, control, **_):
        starts[-1]["first"].append(state.global_step)
        if state.global_step and self.dies_at is not None:
            Path(f"out/checkpoint-{state.global_step}/average.json").read_text()

    def on_step_begin(self, args, state, control, **_):
        if self.dies_at == -1:
            raise InterruptedError
        if state.global_step + 1 == starts[-1]["signal_step"]:
            signal.raise_signal(signal.SIGUSR1)

    def on_save(self, args, state, control, **_):
        torch.distributed.barrier()
        if state.global_step == self.dies_at:
            raise InterruptedError
        if self.dies_at is not None and RANK == 0:
            Path(f"out/checkpoint-{state.global_step}/average.json").write_text("{}")


def train(outcome, limit=2, dies_at=None, resume=lambda args: args.resume_from_checkpoint):
    options = {"max_steps": 12, "save_steps": 3, "save_total_limit": limit, "use_cpu": True}
    args = transformers.TrainingArguments("out", disable_tqdm=True, report_to=[], **options)
    samples = [{"x": x} for x in SAMPLES]
    trainer = transformers.Trainer(
        Net(1, 1), args, train_dataset=samples, callbacks=[Watch(dies_at)]
    )
    trainer.train(resume_from_checkpoint=resume(args))


def second_lightning_job():
    start(fit, "a", 1, signal_step=3, directories=["a"])
    start(fit, "a", 1, restarts=1, signal_step=5, directories=["a"])
    start(fit, "evaluate", 2, tests=True)
    start(fit, "b", 3, directories=["b"])
    start(fit, "a", 1, restarts=2, directories=["a"])


def same_fit_without_a_scheduler():
    for signal_step, asks in ((3, False), (0, False), (0, True), (0, True)):
        start(fit, signal_step=signal_step, asks=asks, saving={"save_last": True})


def fit_over_another():
    saving = {"save_last": True, "enable_version_counter": False}
    start(fit, "a", 1, signal_step=5, saving=saving)
    start(fit, "b", 2, saving=saving)
    start(fit, "a", 1, restarts=1, saving=saving)


def other_arguments_ask_for_the_last():
    for arguments, signal_step in (("a", 2), ("a", 4), ("b", 0)):
        start(fit, arguments, signal_step=signal_step, saving={"save_last": True}, ckpt_path="last")
    start(train, "a", signal_step=4)
    start(train, "b", resume=lambda _: True)


def ensemble():
    for restarts, signal_step in enumerate((3, 0)):
        start(fit, "", 1, restarts, signal_step, directories=["a", "b"])


def fit_from_a_base():
    start(fit, "base", signal_step=2, directories=["base"])
    for restarts, signal_step in enumerate((5, 0)):
        start(fit, "tune", 1, restarts, signal_step, ckpt_path="base/preempted-2.ckpt")


def link_without_a_record():
    start(fit, "", 1, signal_step=3)
    on_rank_0(lambda: next(Path().glob("_hpcai-*")).unlink())
    start(fit, "", 1, restarts=1, signal_step=5)
    start(fit, "", 1, restarts=2)


def objects_in_hyperparameters():
    options = {"data": Path("data"), "saving": {"save_last": True}, "ckpt_path": "last"}
    start(fit, signal_step=3, **options)
    start(fit, **options)


def damaged_records():
    start(fit, "", 1, signal_step=3)
    start(train, "", 2, signal_step=4)
    on_rank_0(lambda: [path.write_text("{") for path in Path().rglob("_hpcai-*")])
    start(fit, "", 1, restarts=1)
    start(train, "", 2, restarts=1)


def resubmitted_trainer():
    start(train, "", 1, signal_step=7)
    start(train, "", 2, asks=True)


def second_trainer_job():
    start(train, "a", 1, signal_step=7)
    start(train, "b", 2, signal_step=4)
    start(train, "a", 1, restarts=1)
    start(train, "c", 3, resume=lambda _: "out/_unfinished-2/checkpoint-4")


def aside_and_nothing_newer():
    def last(_):
        return transformers.trainer_utils.get_last_checkpoint("out")

    start(train, "a", 1, signal_step=7)
    start(train, "b", 2, dies_at=-1)
    start(train, "a", 1, restarts=1, resume=last)


def linked_checkpoint():
    start(train, signal_step=7)
    on_rank_0(lambda: Path("out/checkpoint-7").rename("elsewhere"))
    on_rank_0(lambda: Path("out/checkpoint-7").symlink_to("../elsewhere"))
    start(train, resume=lambda _: True)


def first_weights_in_output_dir():
    start(train, "a", 1, signal_step=10, limit=None)
    for restarts, signal_step in enumerate((2, 4)):
        start(train, "--init=out/checkpoint-10", 2, restarts, signal_step, limit=None)


def finished_trainer():
    for restarts in range(2):
        start(train, "", 1, restarts)


def several_unfinished():
    for program in (fit, train):
        for job in (1, 2):
            start(program, "", job, signal_step=2 + job)
        start(program, asks=True)


def trainer_milestones():
    for restarts, signal_step in enumerate((4, 5, 10, 0)):
        start(train, "", 1, restarts, signal_step, limit=4)


def killed_in_on_save():
    start(train, dies_at=6)
    start(train, dies_at=0, resume=lambda _: True)


warnings.simplefilter("ignore")
logging.disable(logging.WARNING)
torch.distributed.init_process_group("gloo")
backends.say = lambda text: starts[-1]["said"].append(text)
gc.freeze()  # Trainer collects garbage at each start
root, *names = sys.argv[1:]
for name in names:
    Path(root, name).mkdir(exist_ok=True)
    os.chdir(Path(root, name))
    starts.clear()
    globals()[name]()
    Path(root, f"{name}.{RANK}.json").write_text(json.dumps(starts))
