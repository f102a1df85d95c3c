"""MONAI: a bundle that segments images with a U-Net, on Ignite's loop."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from tests.zoo.package import Package, Resume, Weights, load

BUNDLE = """\
imports: [$import torch.distributed as dist]
unet: {_target_: UNet, spatial_dims: 2, in_channels: 1, out_channels: 1, channels: [4, 8], strides: [2]}
optimizer: $torch.optim.SGD(@unet.parameters(), lr=0.1)
checkpoint: null
dataset:
  _target_: Dataset
  data: "$[dict(image=f'image{i}.npy', label=f'label{i}.npy') for i in range(16)]"
  transform: {_target_: LoadImaged, keys: [image, label], ensure_channel_first: true}
trainer:
  _target_: SupervisedTrainer
  device: cpu
  max_epochs: 3
  network: $torch.nn.parallel.DistributedDataParallel(@unet)
  optimizer: "@optimizer"
  loss_function: {_target_: DiceLoss, sigmoid: true}
  train_data_loader:
    _target_: DataLoader
    dataset: "@dataset"
    batch_size: 2
    sampler: {_target_: DistributedSampler, dataset: "@dataset"}
state: {unet: "@unet", optimizer: "@optimizer", trainer: "@trainer"}
saver: {_target_: CheckpointSaver, save_dir: out, save_dict: "@state", save_interval: 1}
loader: {_target_: CheckpointLoader, load_path: "@checkpoint", load_dict: "@state", _disabled_: $not @checkpoint}
initialize: ["$dist.init_process_group('gloo')", $monai.utils.set_determinism(1)]
run: [$@saver.attach(@trainer), $@loader and @loader.attach(@trainer), $@trainer.run()]
finalize: [$dist.destroy_process_group()]
"""


def write_input() -> None:
    for i, image in enumerate(np.random.default_rng(0).normal(size=(16, 8, 8))):
        np.save(f"image{i}", image)
        np.save(f"label{i}", (image > 0).astype(float))
    Path("train.yaml").write_text(BUNDLE)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    first, _, last = sorted(folder.glob("out/*.pt"))
    return load(first)["unet"], load(last)["unet"]


PACKAGE = Package(
    title="MONAI",
    requirement="monai==1.6.2",
    also_requires=("monai[fire,ignite]",),
    write_input=write_input,
    command="-m monai.bundle run --config_file train.yaml",
    read_weights=read_weights,
    resume=Resume(
        check_at=3,
        restart_args="--checkpoint {checkpoint}",
        checkpoints="out/*.pt",
        verdict="exact",
    ),
    ranks=4,
)
