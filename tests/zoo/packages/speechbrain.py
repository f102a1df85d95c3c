"""SpeechBrain: a recipe, which is a script and its hyperparameters, tells high tones from low ones."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from tests.zoo.package import Package, Resume, Weights, load

HYPERPARAMETERS = """\
seed: !apply:speechbrain.utils.seed_everything [1]
features: !new:speechbrain.lobes.features.Fbank {n_mels: 40}
model: !new:speechbrain.nnet.linear.Linear {input_size: 40, n_neurons: 8}
optimizer: !name:torch.optim.SGD {lr: 0.1}
epochs: !new:speechbrain.utils.epoch_loop.EpochCounter {limit: 3}
checkpointer: !new:speechbrain.utils.checkpoints.Checkpointer
  checkpoints_dir: out
  recoverables:
    model: !ref <model>
    epoch: !ref <epochs>
"""

SCRIPT = """\
import speechbrain as sb
import torch
from hyperpyyaml import load_hyperpyyaml


class Pitch(sb.Brain):
    def compute_forward(self, batch, stage):
        return self.modules.model(self.hparams.features(batch.sound.data).mean(1) / 50)

    def compute_objectives(self, logits, batch, stage):
        return torch.nn.functional.cross_entropy(logits, batch.pitch)

    def on_stage_end(self, stage, loss, epoch):
        self.checkpointer.save_checkpoint(name=str(epoch))


path, options, overrides = sb.parse_arguments()
sb.utils.distributed.ddp_init_group(options)
with open(path) as file:
    hparams = load_hyperpyyaml(file, overrides)
sb.create_experiment_directory("out", path, overrides, save_env_desc=False)

tones = sb.dataio.dataset.DynamicItemDataset.from_json("tones.json")
tones.add_dynamic_item(sb.dataio.dataio.read_audio, takes="file", provides="sound")
tones.set_output_keys(["sound", "pitch"])
modules = {"model": hparams["model"]}
brain = Pitch(modules, hparams["optimizer"], hparams, options, hparams["checkpointer"])
brain.fit(hparams["epochs"], tones, train_loader_kwargs={"batch_size": 4, "shuffle": True})
torch.distributed.destroy_process_group()
"""


def write_input() -> None:
    import soundfile

    tones = {}
    for i in range(16):
        soundfile.write(f"{i}.wav", np.sin(np.arange(1600) * (i + 1) / 10) / 2, 16000)
        tones[i] = {"file": f"{i}.wav", "pitch": i // 2}
    Path("tones.json").write_text(json.dumps(tones))
    Path("train.yaml").write_text(HYPERPARAMETERS)
    Path("train.py").write_text(SCRIPT)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    first, _, last = sorted(folder.glob("out/CKPT*/model.ckpt"))
    return load(first), load(last)


PACKAGE = Package(
    title="SpeechBrain",
    requirement="speechbrain==1.1.2",
    unfit_libraries=("torchaudio/lib/*.so",),
    write_input=write_input,
    command="train.py train.yaml --device cpu --distributed_backend gloo",
    read_weights=read_weights,
    resume=Resume(check_at=3, verdict="exact"),
)
