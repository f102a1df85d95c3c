"""Fine-tuning against transformers' Trainer over Gloo: losses, step time and gradient bytes.

    mpirun -n 2 --bind-to core python -m bench.training.fine_tuning \\
        HuggingFaceTB/SmolLM2-135M-Instruct --data chat --lora-rank 8

Both libraries live in the same ranks, and take their steps in turn. The rival needs transformers,
accelerate and peft.
"""

from __future__ import annotations

import json
import os
import statistics
import tempfile
from collections.abc import Iterator
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root, print_row
from bench.harness.processes import start_gloo
from hpcai.checkpoint import finding
from hpcai.checkpoint.described import StoredModel
from hpcai.comm.communicator import Communicator
from hpcai.common import arena
from hpcai.common.packing import packing_of
from hpcai.data import sharding
from hpcai.data.dataset import Dataset, take
from hpcai.tools.export import peft as adapter_files
from hpcai.train.checkpoints import identity, initial_weights
from hpcai.train.options.options import Options
from hpcai.train.planning import files, resolve
from hpcai.train.replica import Replica, new_replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.step import train_step

PEOPLE = (
    "Ada",
    "Boris",
    "Chen",
    "Dara",
    "Emil",
    "Farah",
    "Goran",
    "Hana",
    "Ivan",
    "Jun",
    "Kira",
    "Luis",
)
THINGS = ("lamps", "chairs", "pencils", "books", "kettles", "ropes", "plates", "coats")
TOWNS = ("Oslo", "Lima", "Cairo", "Perth", "Turin", "Quito", "Delhi", "Bern")
REQUESTS = (
    "{0} ordered {1} {2} to {3}.",
    "Please send {1} {2} to {0} in {3}.",
    "{0} from {3} needs {1} {2}.",
)


def orders(count: int) -> Iterator[dict[str, str]]:
    """Yield made-up orders, each with an answer in a format that no public model knows."""
    rng = np.random.default_rng(0)
    for _ in range(count):
        fields = rng.choice(PEOPLE), rng.integers(2, 100), rng.choice(THINGS), rng.choice(TOWNS)
        yield {
            "prompt": rng.choice(REQUESTS).format(*fields),
            "completion": "ORDER | {3} | {0} | {2} x {1}".format(*fields),
        }


class Step(NamedTuple):
    """The mean loss of a step's global batch, and the step's seconds."""

    loss: float
    seconds: float


def windows_of(
    options: Options, dataset: Dataset, step: int, rank: int, ranks: int
) -> tuple[np.ndarray, np.ndarray]:
    """Return a rank's tokens and targets of a step."""
    index = sharding.global_batch(dataset.train_samples, options.batch, options.seed, step)
    return take(dataset, sharding.shard(index, rank, ranks), np.empty(0))


def as_features(x: np.ndarray, target: np.ndarray) -> Iterator[dict[str, Any]]:
    """Yield windows as packed sequences for transformers: positions restart in each sequence."""
    for tokens, following in zip(x, target, strict=True):
        positions = np.concatenate(
            [np.arange(rows.stop - rows.start) for rows in packing_of(following[None]).sequences]
        )
        shifted = np.where(following >= 0, following, -100)
        yield {
            "input_ids": tokens,
            "position_ids": positions,
            "labels": np.r_[-100, shifted[:-1]],
            "shift_labels": shifted,
        }


def rival_model(name: str, options: Options, replica: Replica, folder: Path) -> Any:
    """Return transformers' model without dropout; for LoRA, with hpcai's initial adapters."""
    import torch
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    model.config.use_cache = False
    # it would drop the gradient of SmolLM2's end-of-turn token as an input
    model.get_input_embeddings().padding_idx = None
    for module in model.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    if replica.base is None:
        return model
    import peft

    factors = arena.views(replica.params, replica.model.layout)
    described = StoredModel.parse(
        identity.of(TrainingSettings.of(options), replica), replica.inputs
    )
    adapter_files.write_factors(factors, described, finding.newest(name), name, folder)
    model = peft.PeftModel.from_pretrained(model, folder, is_trainable=True)
    for module in model.modules():  # the matrices that hpcai joins have one A
        for first, *others in (("q_proj", "k_proj", "v_proj"), ("gate_proj", "up_proj")):
            if not hasattr(module, first):
                continue
            for other in others:
                shared = getattr(module, first).lora_A["default"].weight
                getattr(module, other).lora_A["default"].weight = shared
    return model


def compare(
    comm: Communicator, name: str, arguments: list[str], folder: Path
) -> tuple[list[Step], list[Step], Replica]:
    """Train with both libraries.

    Return hpcai's steps, the Trainer's steps, and hpcai's replica. Collective.
    """
    import torch
    import transformers

    constant_lr = ["--lr-schedule", "constant", "--lr-warmup-steps", "0"]
    flags = ["--weights", name, *constant_lr, "--dropout", "0", *arguments]
    options, dataset = resolve.draft(
        TrainingSettings.of(comm.on_root(lambda: files.read_options(flags)), comm.size), comm
    )
    assert options.steps is not None
    assert options.lr is not None
    assert options.steps * options.batch <= dataset.train_samples, "expected whole batches"
    replica = new_replica(options, dataset, comm)
    lr = options.lr
    initial_weights.initialize(options.weights, replica, comm)
    ours = list[Step]()
    theirs = list[float]()
    seconds = list[float]()

    class InTurn(transformers.TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            x, target = windows_of(options, dataset, state.global_step, comm.rank, comm.size)
            comm.barrier()
            report = train_step(replica, x, target, options.batch, state.global_step, lr)
            ours.append(Step(report.loss_sum / report.targets, report.step_s))
            comm.barrier()
            seconds.append(perf_counter())

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            seconds[-1] = perf_counter() - seconds[-1]

        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
            if "loss" not in logs:
                return
            theirs.append(logs["loss"])
            print_on_root(
                comm,
                f"step {len(ours)}: hpcai {ours[-1].loss:.6f} in {ours[-1].seconds:.2f} s, "
                f"Trainer {theirs[-1]:.6f} in {seconds[-1]:.2f} s",
            )

    settings = transformers.TrainingArguments(
        output_dir=str(folder / "trainer"),
        per_device_train_batch_size=options.batch // comm.size,
        max_steps=options.steps,
        learning_rate=lr,
        lr_scheduler_type="constant",
        max_grad_norm=options.clip_norm,
        optim="adamw_torch_fused",
        train_sampling_strategy="sequential",
        remove_unused_columns=False,
        ddp_backend="gloo" if comm.size > 1 else None,
        ddp_find_unused_parameters=False,
        ddp_broadcast_buffers=False,
        use_cpu=True,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    torch.set_num_threads(1)
    samples = [
        window
        for step in range(options.steps)
        for window in as_features(*windows_of(options, dataset, step, 0, 1))
    ]
    model = rival_model(name, options, replica, folder / f"adapter-{comm.rank}")
    trainer = transformers.Trainer(model, settings, train_dataset=samples, callbacks=[InTurn()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    return ours, [Step(*pair) for pair in zip(theirs, seconds, strict=True)], replica


def main() -> None:
    """Print the losses of both libraries, and a row of the table."""
    parser = new_parser("training.fine_tuning", __doc__)
    parser.add_argument("model", help="a name on the hub, or a folder")
    parser.add_argument(
        "--data", choices=("chat", "text"), default="chat", help="text: the loss counts all tokens"
    )
    args, more = parser.parse_known_args()
    comm = hpcai.init()
    os.environ |= {
        "RANK": str(comm.rank),
        "LOCAL_RANK": str(comm.rank),
        "WORLD_SIZE": str(comm.size),
        "OMP_NUM_THREADS": "1",
        "LOCAL_WORLD_SIZE": str(comm.size),
        "MASTER_ADDR": "127.0.0.1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
    }
    start_gloo(comm)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "orders"
        path.write_text("".join(json.dumps(order) + "\n" for order in orders(600)))
        arguments = [
            "--data",
            f"{args.data}:{path}",
            "--batch",
            str(comm.size),
            "--steps",
            "5",
            *more,
        ]
        ours, theirs, replica = compare(comm, args.model, arguments, Path(folder))
    if comm.rank == 0:
        difference = max(abs(a.loss - b.loss) for a, b in zip(ours, theirs, strict=True))
        our_s, their_s = (
            statistics.median(step.seconds for step in steps[1:]) for steps in (ours, theirs)
        )
        print(
            "| largest difference of losses | hpcai, s | Trainer, s | ratio | bytes of gradients |"
        )
        print_row(
            f"{difference:.1e}",
            f"{our_s:.2f}",
            f"{their_s:.2f}",
            f"{their_s / our_s:.2f}",
            f"{replica.buffers.grads.nbytes:,}",
        )


if __name__ == "__main__":
    main()
