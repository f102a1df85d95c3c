"""queue_client.py CLIENT ENTRY DIRECTORY SIGNAL: trains 8 steps, and gets the signal in its second."""

import itertools
import os
import signal
import sys

import numpy as np

STEPS = 8


def after_each_step(on_step):
    """Have the trainer call this in each step; a command has no hook."""
    from hpcai.run.job import Job

    advance = Job.advance

    def call_and_advance(job, step, votes):
        if step > job.step:
            on_step()
        advance(job, step, votes)

    Job.advance = call_and_advance


def trainer(directory, on_step):
    from hpcai.train.__main__ import main

    after_each_step(on_step)
    if code := main([f"--steps={STEPS}", "--hidden=4", "--resume=auto", f"--run-dir={directory}"]):
        sys.exit(code)


def fit(directory, on_step):
    import hpcai

    after_each_step(on_step)
    hpcai.fit("mlp", "digits", steps=STEPS, run_dir=directory, resume="auto")


def run(directory, on_step):
    import hpcai

    with hpcai.Run(directory) as loop:
        weights = loop.track(weights=np.zeros(3))
        for _ in loop.steps(STEPS):
            weights += loop.comm.allreduce(1.0)
            on_step()
    return weights


def lightning(directory, on_step):
    import lightning.pytorch as pl
    import torch

    class Model(pl.LightningModule):
        def training_step(self, x):
            on_step()
            return self.net(x).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    model = Model()
    model.net = torch.nn.Linear(2, 1)
    saving = pl.callbacks.ModelCheckpoint(directory, save_last=True)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    loop = pl.Trainer(max_steps=STEPS, default_root_dir=directory, callbacks=[saving], **quiet)
    loop.fit(model, torch.utils.data.DataLoader(torch.ones(2, 2)), ckpt_path="last")
    return model.net.weight


def transformers(directory, on_step):
    import torch
    from transformers import Trainer, TrainingArguments, trainer_utils

    class Model(torch.nn.Linear):
        def forward(self, x):
            on_step()
            return {"loss": super().forward(x).sum()}

    os.makedirs(directory, exist_ok=True)
    arguments = TrainingArguments(directory, max_steps=STEPS, disable_tqdm=True, report_to=[])
    loop = Trainer(Model(2, 1), arguments, train_dataset=[{"x": torch.ones(2)}] * 64)
    loop.train(resume_from_checkpoint=trainer_utils.get_last_checkpoint(directory))
    return loop.model.weight


def train(client, directory, name):
    """Return the number of steps of this start."""
    steps = itertools.count(1)

    def on_step():
        if next(steps) == 2 and name:
            signal.raise_signal(signal.Signals[f"SIG{name}"])

    globals()[client](directory, on_step)
    return next(steps) - 1


def main(client, entry, directory, name):
    def work():
        train(client, directory, name)

    del sys.argv[1:]
    if entry == "hydra":
        import hydra

        hydra.main(version_base=None)(lambda _: work())()
    elif entry == "typer":
        import typer

        import hpcai

        hpcai.init()  # so that Typer's excepthook replaces hpcai's
        typer.run(work)
    elif entry == "wrapping":  # as hydra.utils.instantiate does
        try:
            work()
        except Exception as error:
            raise RuntimeError("the target has failed") from error
    elif entry == "sweep":  # which goes on after a trial's exception, and ends with 0
        for trial in (work, lambda: train(client, "second", "")):
            try:
                trial()
            except Exception as error:
                print(error)
    else:
        work()


class ForSubmitit:
    """A function that submitit can requeue."""

    def __call__(self, client, name):
        if client in ("lightning", "transformers"):
            import hpcai.torch  # noqa: F401

            os.environ["PL_TRAINER_NUM_NODES"] = "2"
        return train(client, "run", name)

    def checkpoint(self, client, name):
        import submitit

        return submitit.helpers.DelayedSubmission(self, client, "")


if __name__ == "__main__":
    main(*sys.argv[1:])
