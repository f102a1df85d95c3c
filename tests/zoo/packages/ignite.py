"""PyTorch-Ignite: its launcher `Parallel` spawns the workers with torch.multiprocessing."""

from __future__ import annotations

import socket
from pathlib import Path

from tests.zoo.package import Package, Resume, Weights, load

PROGRAM = """\
import sys

import ignite.distributed as idist
import torch
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import ModelCheckpoint
from ignite.metrics import MeanSquaredError
from torch import nn


def train(local_rank, samples):
    torch.manual_seed(idist.get_rank())
    batches = idist.auto_dataloader(samples, batch_size=8, shuffle=True)
    net = idist.auto_model(nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 1)))
    optimizer = idist.auto_optim(torch.optim.SGD(net.parameters(), lr=0.05))
    trainer = create_supervised_trainer(net, optimizer, nn.MSELoss())
    evaluator = create_supervised_evaluator(net, {"error": MeanSquaredError()})

    @trainer.on(Events.EPOCH_COMPLETED)
    def adapt_rate():  # so that the weights also depend on the metric's all-reduce
        optimizer.param_groups[0]["lr"] /= 1 + evaluator.run(batches).metrics["error"]

    state = {"net": net, "optimizer": optimizer, "trainer": trainer}
    saving = ModelCheckpoint("saved", n_saved=None, require_empty=False)
    trainer.add_event_handler(Events.EPOCH_COMPLETED, saving, state)
    if sys.argv[2:]:
        ModelCheckpoint.load_objects(state, sys.argv[2])
    trainer.run(batches, max_epochs=3)
    idist.barrier()  # or Gloo may abort, as a worker exits right after its last all-reduce


if __name__ == "__main__":
    torch.manual_seed(0)
    x = torch.randn(32, 8)
    samples = torch.utils.data.TensorDataset(x, x.sin().mean(1, keepdim=True))
    with idist.Parallel("gloo", nproc_per_node=int(sys.argv[1]), master_port=FREE_PORT) as parallel:
        parallel.run(train, samples)
"""


def write_input() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        _, port = listener.getsockname()
    Path("train.py").write_text(PROGRAM.replace("FREE_PORT", str(port)))


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    early, final = (load(folder / f"saved/checkpoint_{step}.pt") for step in (4, 12))
    return early["net"], final["net"]


PACKAGE = Package(
    title="PyTorch-Ignite",
    requirement="pytorch-ignite==0.5.5",
    write_input=write_input,
    command="train.py {ranks}",
    read_weights=read_weights,
    resume=Resume(
        check_at=5, restart_args="{checkpoint}", checkpoints="saved/*.pt", verdict="exact"
    ),
    spawns=True,
)
