"""mmengine: a script gives a model to its `Runner`, which also gathers a metric from the ranks."""

from __future__ import annotations

from pathlib import Path

from tests.zoo.package import Package, Resume, Weights, load

SCRIPT = """\
import torch
from mmengine.evaluator import BaseMetric
from mmengine.model import BaseModel
from mmengine.runner import Runner


class Regression(BaseModel):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(32, 32)

    def forward(self, x, y, mode):
        errors = (self.layer(x).tanh() - y).square().mean(1)
        return {"loss": errors.mean()} if mode == "loss" else errors.tolist()


class MeanError(BaseMetric):
    def process(self, data_batch, data_samples):
        self.results += data_samples

    def compute_metrics(self, results):
        assert len(set(results)) == len(x)
        return {"error": sum(results) / len(results)}


torch.manual_seed(1)
x = torch.randn(32, 32)
loader = {
    "dataset": torch.utils.data.TensorDataset(x, x.sin()),
    "batch_size": 4,
    "sampler": {"type": "DefaultSampler"},
    "collate_fn": {"type": "default_collate"},
}
Runner(
    Regression(),
    "out",
    launcher="pytorch",
    resume=True,
    randomness={"seed": 1},
    optim_wrapper={"optimizer": {"type": "SGD", "lr": 0.1}},
    train_dataloader=loader,
    train_cfg={"by_epoch": True, "max_epochs": 3},
    val_dataloader=loader,
    val_cfg={},
    val_evaluator=[MeanError()],
).train()
"""


def write_input() -> None:
    Path("train.py").write_text(SCRIPT)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    first, _, last = sorted(folder.glob("out/epoch_*.pth"))
    return load(first)["state_dict"], load(last)["state_dict"]


PACKAGE = Package(
    title="mmengine",
    requirement="mmengine-lite==0.10.7",  # the usual build takes an OpenCV that needs OpenGL
    also_requires=("opencv-python-headless",),
    write_input=write_input,
    command="train.py",
    read_weights=read_weights,
    resume=Resume(check_at=3, verdict="cannot load"),
    ranks=4,
    cuda_error="_cuda_setDevice",
)
