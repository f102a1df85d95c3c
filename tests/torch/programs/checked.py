"""Programs for `hpcai torch --check-resume`. Each trains 4 epochs of 6 steps, and saves into out/.

    checked.py SAVING [FAULT] [--fsdp] [--spawn] [--resume FILE]

SAVING is how it saves: "run" by hpcai.Run, "periodic" after every third step, "handler" in a signal
handler that exits, "flag" after the step in which the signal came, "exit" in an exit function, or
"never". --leave is how it exits after that save.
"""

import argparse
import atexit
import contextlib
import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_state_dict,
    set_state_dict,
)
from torch.distributed.fsdp import fully_shard

import hpcai

STEPS_IN_EPOCH = 6
STEPS = 4 * STEPS_IN_EPOCH
FAULTS = (
    "optimizer",
    "epoch",
    "one_rank",
    "unreadable",
    "unseeded",
    "crash",
    "nan",
    "skip",
    "killed",
    "busy",
    "second",
    "stuck",
)
"""The checkpoint lacks the optimizer, the number of decays, or a value of rank 1; and so on."""

parser = argparse.ArgumentParser()
parser.add_argument("saving", choices=("run", "periodic", "handler", "flag", "exit", "never"))
parser.add_argument("fault", nargs="?", choices=FAULTS)
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--spawn", action="store_true")
parser.add_argument("--resume", default="out/last.pt")
parser.add_argument("--newest", choices=("getmtime", "getctime"), help="a directory for each save")
parser.add_argument("--trial", action="store_true", help="each start first trains another model")
parser.add_argument("--sgd", action="store_true", help="an optimizer without state")
parser.add_argument("--wrapped", action="store_true", help="a step within a step, which may fail")
parser.add_argument("--numbered", action="store_true")
parser.add_argument("--signal", default="SIGUSR1", help="the signal on which it saves")
parser.add_argument("--leave", default="sys.exit(85)", help="the code that follows the save")
parser.add_argument("--thread", action="store_true", help="a thread runs that code")
parser.add_argument("--run-resume", help="the argument of hpcai.Run")
args = parser.parse_args()


class Training:
    def __init__(self, seed=0):
        if args.fault == "unseeded":
            torch.seed()
        else:
            torch.manual_seed(seed)
        layers = [torch.nn.Linear(30, 50), torch.nn.Tanh(), torch.nn.Linear(50, 3)]
        wrap = fully_shard if args.fsdp else torch.nn.parallel.DistributedDataParallel
        self.model = wrap(torch.nn.Sequential(*layers))
        kind = torch.optim.SGD if args.sgd else torch.optim.Adam
        self.optimizer = kind(self.model.parameters(), 0.01)
        self.step = self.first_step = self.decays = 0
        self.scale = 1.0

    def train_step(self):
        if args.fault == "crash" and self.step == 2 and dist.get_rank() == 1:
            raise ValueError("a damaged sample")
        if args.fault == "busy" and self.step == 2:
            fail_while_rank_0_writes()
        if args.fault == "killed" and self.step == 4:
            ctypes.CDLL(None).kill(os.getpid(), signal.SIGKILL)  # as from outside
        if self.step % STEPS_IN_EPOCH == 0:
            self.decays += 1
            self.optimizer.param_groups[0]["lr"] = 0.01 / self.decays
        generator = torch.Generator().manual_seed(1000 * dist.get_rank() + self.step)
        x = torch.randn(8, 30, generator=generator) * self.scale
        (self.model(x) - x[:, :3]).square().mean().backward()
        if args.fault == "one_rank" and dist.get_rank() == 1:
            self.scale *= 1.1
        if args.fault == "nan" and self.step == 5:
            for one in self.model.parameters():
                one.grad.fill_(torch.nan)
        self.step += 1  # before the optimizer's step, at whose end the signal comes
        if args.wrapped:
            with contextlib.suppress(ZeroDivisionError):
                self.optimizer.step(lambda: 1 / 0)
            self.optimizer.step(torch.optim.SGD([torch.zeros(1)]).step)
        else:
            self.optimizer.step()
        self.optimizer.zero_grad()

    def save(self):
        whole = StateDictOptions(full_state_dict=True)
        weights, moments = get_state_dict(self.model, self.optimizer, options=whole)
        if dist.get_rank() == 0 and not (args.fault == "stuck" and self.first_step):
            os.makedirs("out", exist_ok=True)
            path = f"out/step-{self.step}.pt" if args.numbered else "out/last.pt"
            if args.newest:
                time.sleep(0.02)
                os.mkdir(f"out/{self.step}")
                path = f"out/{self.step}/last.pt"
            step = self.step - self.first_step if args.fault == "second" else self.step
            torch.save([weights, moments, step, self.decays], path)

    def load(self):
        weights, moments, self.step, decays = torch.load(args.resume)
        self.first_step = self.step
        if args.fault == "unreadable":
            raise KeyError("scheduler")
        if args.fault != "epoch":
            self.decays = decays
        set_state_dict(
            self.model,
            self.optimizer,
            model_state_dict=weights,
            optim_state_dict=moments,
            options=StateDictOptions(full_state_dict=not args.sgd),  # PyTorch needs a state for it
        )
        if args.fault in ("optimizer", "nan"):
            self.optimizer.state.clear()


def fail_while_rank_0_writes():
    if dist.get_rank():
        time.sleep(0.1)
        raise ValueError("a damaged sample")
    while True:
        Path("status").write_text("saving")
        time.sleep(0.001)


def with_run(training):
    options = {"resume": args.run_resume} if args.run_resume else {}
    with hpcai.Run("out", quiet=True, **options) as run:
        run.track(model=training.model, optimizer=training.optimizer)
        for step in run.steps(STEPS):
            training.step = step
            training.decays = -(-step // STEPS_IN_EPOCH)
            training.train_step()


def die(send):
    """End by the signal's default action."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    send(signal.SIGTERM)


def kill(number):
    os.kill(os.getpid(), number)


def with_own_checkpoints(training):
    def save_and_exit(*_):
        training.save()
        dist.barrier()
        if args.thread:
            thread = threading.Thread(target=exec, args=[args.leave, globals()])
            thread.start()
            thread.join()
        exec(args.leave)

    signals = []
    handlers = {"handler": save_and_exit, "flag": lambda number, _: signals.append(number)}
    handlers["exit"] = lambda *_: (atexit.register(training.save), sys.exit(85))
    if args.saving in handlers:
        signal.signal(signal.Signals[args.signal], handlers[args.saving])
    if args.newest and Path("out").exists():
        args.resume = max(Path("out").iterdir(), key=getattr(os.path, args.newest)) / "last.pt"
    if Path(args.resume).exists():
        training.load()
    while training.step < STEPS:
        training.train_step()
        if signals:
            save_and_exit()
        if args.saving == "periodic" and training.step % 3 == 0:
            training.save()


def two_trainings():
    """Train two models in turn, but take one that has begun for finished."""
    for seed in (0, 1):
        has_begun = os.path.exists(f"fold-{seed}")
        training = Training(seed)
        dist.barrier()
        Path(f"fold-{seed}").touch()
        while training.step < 8 and not has_begun:
            training.train_step()


def main(rank=None):
    if rank is not None:
        os.environ.update(RANK=str(rank), WORLD_SIZE="2")
    dist.init_process_group("gloo")
    loop = with_run if args.saving == "run" else with_own_checkpoints
    if args.trial:
        trial = Training(seed=1)
        trial.train_step()
        trial.train_step()
    if args.fault == "skip":
        two_trainings()
    else:
        loop(Training())
    dist.destroy_process_group()


if __name__ == "__main__":
    if args.spawn:
        torch.multiprocessing.spawn(main, nprocs=2)
    else:
        main()
