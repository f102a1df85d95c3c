"""ESPnet: trains a speech recognizer's language model. Its own loop, and a tcp:// rendezvous."""

from __future__ import annotations

import zipfile
from pathlib import Path

import numpy as np

from tests.zoo.package import Package, Resume, Weights, load

WORDS = ("north", "east", "south", "west")
SENTENCE_WORDS = 6

CONFIG = """\
lm: seq_rnn
lm_conf: {unit: 8, nlayers: 1}
token_type: word
token_list: words.txt
train_shape_file: [lengths.txt]
valid_shape_file: [lengths.txt]
batch_type: unsorted
batch_size: 8
max_epoch: 3
optim: sgd
optim_conf: {lr: 0.5}
use_matplotlib: false
use_tensorboard: false
"""


def write_input() -> None:
    with open("sentences.txt", "w") as sentences, open("lengths.txt", "w") as lengths:
        for index, words in enumerate(np.random.default_rng(0).choice(WORDS, (32, SENTENCE_WORDS))):
            print(index, *words, file=sentences)
            print(index, SENTENCE_WORDS, file=lengths)
    Path("words.txt").write_text("\n".join(["<blank>", "<unk>", *WORDS, "<sos/eos>"]))
    Path("lm.yaml").write_text(CONFIG)
    # Importing ESPnet downloads these unless they exist. This training does not read them.
    for path in ("taggers/averaged_perceptron_tagger_eng.zip", "corpora/cmudict.zip"):
        Path(path).parent.mkdir()
        zipfile.ZipFile(path, "w").close()


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    return load(folder / "out/1epoch.pth"), load(folder / "out/3epoch.pth")


PACKAGE = Package(
    title="ESPnet",
    requirement="espnet==202511",
    # It imports torchaudio without asking for it, and fails the checks of the newest typeguard.
    also_requires=("torchaudio", "typeguard==4.4.4"),
    unfit_libraries=("torchaudio/lib/*.so",),
    write_input=write_input,
    command=(
        "-m espnet2.bin.lm_train --config lm.yaml --output_dir out --dist_backend gloo "
        "--train_data_path_and_name_and_type sentences.txt,text,text "
        "--valid_data_path_and_name_and_type sentences.txt,text,text"
    ),
    variables={"NLTK_DATA": "."},
    read_weights=read_weights,
    resume=Resume(check_at=5, restart_args="--resume true", verdict="exact"),
)
