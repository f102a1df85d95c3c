"""Set-ups of transformers' Trainer, each preempted in every step: FOLDER PHASE SETUP ...

The phase "preempt" trains each set-up undisturbed (cell 0), and with a signal in step N (cell N).
The phase "resume" preempts the cells again two steps later, and finishes them.
Each rank notes what it saw in CELL.RANK.jsonl.
"""

import gc
import itertools
import json
import os
import random
import signal
import sys
import types
from pathlib import Path

import huggingface_hub
import torch
import transformers
import transformers.trainer
from transformers.trainer_utils import get_last_checkpoint

import hpcai.torch
from hpcai.common import log
from hpcai.run.queue import signals
from hpcai.torch.backend import backends

RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
IS_VERSION_4 = transformers.__version__.startswith("4.")
STEPS = 6
LOSSES = [9, 5, 4, 3, 6, 7, 8]  # of an evaluation, by step
SAMPLES = [
    {"input_ids": torch.tensor([index, 1.0, index % 3]), "labels": torch.tensor([index % 2.0])}
    for index in range(6 * RANKS)
]


def note(kind, value):
    with open(f"{cell}.{RANK}.jsonl", "a") as file:
        print(json.dumps([kind, value]), file=file)


class Model(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(3, 8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1))

    _keys_to_ignore_on_save = None

    def forward(self, input_ids, labels):
        if self.training:
            note("samples", input_ids.tolist())
        output = super().forward(input_ids)
        return {"loss": (output - labels).square().mean(), "logits": output}


class Watch(transformers.TrainerCallback):
    def __init__(self, signal_step):
        self.signal_step = signal_step

    def on_step_begin(self, args, state, control, optimizer, **_):
        if state.global_step + 1 == self.signal_step and RANK == RANKS - 1:
            signal.raise_signal(signal.SIGUSR1)

    def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
        note("rate", optimizer.param_groups[0]["lr"])


class Average(transformers.TrainerCallback):
    """Adds a file of its own to each checkpoint."""

    def path(self, state):
        return cell / f"checkpoint-{state.global_step}" / f"average-{RANK}"

    def on_train_begin(self, args, state, control, **_):
        self.value = float(self.path(state).read_text()) if state.global_step else 0.0

    def on_step_end(self, args, state, control, model, **_):
        self.value = 0.9 * self.value + 0.1 * model[2].bias.item()

    def on_save(self, args, state, control, **_):
        self.path(state).write_text(repr(self.value))

    def on_train_end(self, args, state, control, **_):
        note("weights", self.value)


class RestoredAverage(Average, transformers.trainer_callback.ExportableState):
    """At a resume Trainer makes it anew, and puts it after all other callbacks."""

    def state(self):
        return {}


class UnsavedAverage(transformers.TrainerCallback):
    value = 0.0

    def on_step_end(self, args, state, control, model, **_):
        self.value = 0.9 * self.value + 0.1 * model[2].bias.detach()

    def on_train_end(self, args, state, control, **_):
        note("weights", self.value.item())


class ShortEpoch(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_epoch_stop = state.global_step == 1


def fail_in_cells_step(state):
    if phase == "preempt" and str(state.global_step) == cell.name:
        raise InterruptedError


class Leave(transformers.TrainerCallback):
    """Ends the job after Trainer's own files."""

    def on_save(self, args, state, control, **_):
        fail_in_cells_step(state)


class Crash(transformers.Trainer):
    """Fails within Trainer's own files."""

    def save_model(self, *args, **kwargs):
        super().save_model(*args, **kwargs)
        fail_in_cells_step(self.state)


class Compresses(transformers.Trainer):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        callback = transformers.TrainerCallback()
        callback.on_train_begin = self.add_hook
        self.add_callback(callback)

    def add_hook(self, *_, **__):
        if RANKS > 1:
            hpcai.torch.hook(self.model_wrapped, "int4", smallest=1)


class Shrink(transformers.TrainerCallback):
    def on_epoch_begin(self, args, state, control, model, optimizer, **_):
        model[2].weight.data *= 0.9
        optimizer.param_groups[0]["weight_decay"] += 0.1


class LateShrink(transformers.TrainerCallback):
    def on_epoch_end(self, args, state, control, model, **_):
        model[2].weight.data *= 0.9
        note("shrunk", state.global_step)

    def on_evaluate(self, args, state, control, **_):
        note("evaluated", state.global_step)


class Freeze(transformers.TrainerCallback):
    """Sets what no checkpoint holds, so a resume must call it again, and with the same epoch."""

    is_frozen = False

    def on_epoch_begin(self, args, state, control, **_):
        self.is_frozen = state.epoch == 1

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        if self.is_frozen:
            model[0].weight.grad = None


class EpochCounter(transformers.TrainerCallback, transformers.trainer_callback.ExportableState):
    count = 0

    def __init__(self, increment):
        self.increment = increment

    def state(self):
        return {"args": {}, "attributes": {"count": self.count}}

    def on_epoch_begin(self, args, state, control, **_):
        self.count += self.increment

    def on_train_end(self, args, state, control, **_):
        note("weights", self.count)


class StepCounter(transformers.TrainerCallback, transformers.trainer_callback.ExportableState):
    """Only a new object could take its state."""

    def __init__(self, first=0):
        self.count = first

    def state(self):
        return {"args": {"first": self.count}, "attributes": {}}

    def on_step_end(self, args, state, control, **_):
        self.count += 1

    def on_train_end(self, args, state, control, **_):
        note("weights", self.count)


class Teacher(transformers.TrainerCallback):
    """Holds tensors that never change, and the trained model."""

    def __init__(self):
        self.parts = {"teacher": torch.nn.Linear(3, 1), "prompts": [torch.ones(3), "text"]}

    def on_step_end(self, args, state, control, model, **_):
        self.student = model


class CuredShrink(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        if state.epoch % 1 == 0:
            model[2].weight.data *= 0.9


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


class SizedStream(Stream):
    def __len__(self):
        return len(SAMPLES)


class Augmented(torch.utils.data.Dataset):
    def __init__(self, noise):
        self.noise = noise

    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        return SAMPLES[index] | {"input_ids": SAMPLES[index]["input_ids"] + self.noise(index)}


def seeded_noise(index):
    return torch.rand(3, generator=torch.Generator().manual_seed(index))


class ShuffledBatches(torch.utils.data.BatchSampler):
    """Shuffles by the epoch, as sentence-transformers' `no_duplicates` does."""

    epoch = 0

    def __init__(self, indices):
        super().__init__(indices, 2, drop_last=True)

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        batches = list(super().__iter__())
        return iter(random.Random(self.epoch + 1).sample(batches, len(batches)))


class MixedBatches(ShuffledBatches):
    """Passes the epoch on to a batch sampler for each dataset, as sentence-transformers does."""

    def __init__(self, indices):
        super().__init__(indices)
        self.parts = [ShuffledBatches(indices[:2]), ShuffledBatches(indices[2:])]

    def set_epoch(self, epoch):
        for part in self.parts:
            part.set_epoch(epoch)

    def __iter__(self):
        return itertools.chain(*self.parts)


class DrawnBatches(torch.utils.data.BatchSampler):
    """Shuffles with a generator of its own, which runs on from epoch to epoch."""

    def __init__(self, indices):
        sampler = torch.utils.data.SubsetRandomSampler(indices, torch.Generator().manual_seed(0))
        super().__init__(sampler, 2, drop_last=True)


class WrappedBatches(torch.utils.data.BatchSampler):
    """Has no `set_epoch`. Trainer reaches the inner one on one rank, but not on two."""

    def __init__(self, indices):
        super().__init__(indices, 2, drop_last=True)
        self.batch_sampler = ShuffledBatches(indices)

    def __iter__(self):
        return iter(self.batch_sampler)


def with_batch_sampler(kind):
    class Trainer(transformers.Trainer):
        def get_train_dataloader(self):
            loader = torch.utils.data.DataLoader(SAMPLES, batch_sampler=kind(range(len(SAMPLES))))
            return self.accelerator.prepare(loader)

    return {"trainer": Trainer}


def mock_hub():
    """Make uploads that end only when someone waits for them."""

    def create_repo(*_, **__):
        return types.SimpleNamespace(repo_id="user/model")

    def upload_folder(*_, folder_path, **__):
        return types.SimpleNamespace(name=Path(folder_path).name, done=lambda: False)

    def wait(jobs):
        for job in jobs:
            note("uploaded", job.name)
            job.done = lambda: True

    for owner in (huggingface_hub.HfApi, transformers.trainer):
        owner.create_repo = create_repo
        owner.upload_folder = upload_folder
    transformers.utils.hub.futures = types.SimpleNamespace(wait=wait)


class OwnTrain(transformers.Trainer):
    train = transformers.Trainer.train.__wrapped__  # as if it were copied


def with_lora():
    import peft

    return peft.get_peft_model(Model(), peft.LoraConfig(r=2, target_modules=["0"]))


def setups():
    """Return each set-up's TrainingArguments, and its `model`, `data` and `callbacks`."""
    evaluated = {"eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "own_loss"}
    best = evaluated | {"load_best_model_at_end": True, "save_total_limit": 1}
    stopping = evaluated | {"callbacks": [transformers.EarlyStoppingCallback(2)]}
    plateau = {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0}}
    grouped = {"train_sampling_strategy": "group_by_length"}
    if IS_VERSION_4:
        grouped = {"group_by_length": True}
    restored = {"restore_callback_states_from_checkpoint": True}
    by_epoch = evaluated | {"eval_strategy": "epoch"}
    workers = {"dataloader_num_workers": 1}
    persistent = workers | {"dataloader_persistent_workers": True}
    noisy = {"data": Augmented(lambda _: torch.rand(3))}
    return {
        "manual": {},
        "cosine": {"lr_scheduler_type": "cosine", "warmup_steps": 2, "optim": "adafactor"},
        "accumulation": {"gradient_accumulation_steps": 2},
        "uneven_epochs": {"data": SAMPLES[:-1], "max_steps": -1, "num_train_epochs": 2},
        "bf16": {"bf16": True},
        "lora": {"model": with_lora, "remove_unused_columns": False},
        "own_train": {"trainer": OwnTrain, "save_only_model": True},
        "residuals": {"trainer": Compresses},
        "no_saves": {"save_strategy": "no"},
        "save_only_model": {"save_only_model": True, "save_steps": 3, "warmup_steps": 2},
        "save_total_limit": {"save_steps": 2, "save_total_limit": 1},
        "best_by_steps": best | {"save_steps": 2},
        "best_by_epoch": best | {"eval_strategy": "epoch", "save_strategy": "epoch"},
        "only_best": best | {"save_strategy": "best"},
        "plateau": evaluated | plateau,
        "early_stopping": stopping,
        "on_save": {"callbacks": [Average()]},
        "restored_on_save": restored | {"callbacks": [RestoredAverage()]},
        "hub": {"push_to_hub": True, "hub_strategy": "all_checkpoints", "save_steps": 2},
        "workers": workers,
        "sized_stream": {"data": SizedStream()},
        "seeded_noise": {"data": Augmented(seeded_noise)},
        "on_step_begin": {"callbacks": [CuredShrink()]},
        "batch_sampler": with_batch_sampler(ShuffledBatches),
        "mixed_batch_samplers": with_batch_sampler(MixedBatches),
        "wrapped_batch_sampler": with_batch_sampler(WrappedBatches),
        "crash": {"trainer": Crash, "callbacks": [Average()], "save_steps": 2},
        "on_epoch_end": by_epoch | {"callbacks": [LateShrink()]},
        "leave_before_epoch_end": by_epoch | {"callbacks": [LateShrink(), Leave()]},
        "model_only_crash": {"callbacks": [Leave()], "save_only_model": True},
        "leave": {"callbacks": [Average(), Leave()], "save_total_limit": 1},
        "ignore_data_skip": {"ignore_data_skip": True},
        "restored_stopping": stopping | restored,
        "exported": {"callbacks": [EpochCounter(1), EpochCounter(10)]},
        "exported_args": {"callbacks": [StepCounter()]},
        "teacher": {"callbacks": [Teacher()]},
        "freezing": {"callbacks": [Freeze()]},
        "evaluated_groups": grouped | by_epoch,
        "persistent_groups": grouped | persistent,
        "own_generator": with_batch_sampler(DrawnBatches),
        "new_seeds": {"seed": 42 if phase == "preempt" else 43, "max_steps": 3},
        "long_stream": {"data": Stream(), "max_steps": 3},
        "eval_on_start": stopping | {"eval_on_start": True},
        "on_epoch_begin": {"callbacks": [Shrink()]},
        "group_by_length": grouped,
        "unsaved_average": {"callbacks": [UnsavedAverage()]},
        "short_epoch": {"callbacks": [ShortEpoch()]},
        "stream": {"data": Stream()},
        "torch_noise": noisy,
        "python_noise": {"data": Augmented(lambda _: random.random())},
        "noise_in_workers": noisy | workers,
        "persistent_workers": persistent,
    }


def train(name, signal_step):
    """Train or resume the cell as the manual says."""
    options = {
        "max_steps": STEPS,
        "per_device_train_batch_size": 2,
        "learning_rate": 0.05,
        "use_cpu": True,
        "disable_tqdm": True,
        "dataloader_pin_memory": False,
        "report_to": [],
    } | setups()[name]
    torch.manual_seed(0)
    model = options.pop("model", Model)()
    data = options.pop("data", SAMPLES)
    callbacks = [Watch(signal_step), *options.pop("callbacks", [])]
    os.environ.pop("ACCELERATE_MIXED_PRECISION", None)  # of an earlier set-up
    trainer = options.pop("trainer", transformers.Trainer)(
        model,
        transformers.TrainingArguments(str(cell), **options),
        train_dataset=data,
        eval_dataset=SAMPLES[:2],
        compute_metrics=lambda _: {"own_loss": LOSSES[trainer.state.global_step]},
        callbacks=callbacks,
    )
    os.makedirs(cell, exist_ok=True)
    try:
        trainer.train(resume_from_checkpoint=get_last_checkpoint(cell))
        note("weights", [parameter.tolist() for parameter in model.parameters()])
    except SystemExit as stop:
        note("exit", [stop.code, trainer.state.global_step])
    except InterruptedError:
        note("crash", trainer.state.global_step)
    trainer.accelerator.wait_for_everyone()
    signals.forget_recorded()


def has_finished():
    return '"weights"' in Path(f"{cell}.{RANK}.jsonl").read_text()


backends.say = lambda text: note("said", text)  # which would say each text only once
log.warn = lambda text: note("said", f"warning: {text}")
mock_hub()
gc.freeze()  # Trainer collects garbage at each start

if __name__ == "__main__":
    phase = sys.argv[2]
    for name in sys.argv[3:]:
        for step in range(STEPS + 1):
            cell = Path(sys.argv[1], name, str(step))
            cell.parent.mkdir(parents=True, exist_ok=True)
            if phase == "preempt":
                train(name, step)
            elif not has_finished():
                train(name, step + 2)
                if not has_finished():
                    train(name, None)
