"""--augment: the images that a model sees, on any ranks and after a resume."""

import json
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import augment, transforms
from hpcai.errors import CheckpointError, UsageError
from hpcai.train.options import parser

pytestmark = pytest.mark.usefixtures("clean_environment")

X = np.random.default_rng(0).integers(1, 256, (40, 6, 8, 3), np.uint8)
Y = np.arange(40) % 2
DATA = X[:30], Y[:30], X[30:], Y[30:]
WORDS = "crop:2,flip,erase:2"


def fit(folder, ranks=1, model="mlp", data=DATA, **options):
    chosen = (
        {"run_dir": folder, "epochs": 2, "batch": 14, "dtype": "f64"}
        | ({"hidden": (4,)} if model == "mlp" else {})
        | options
    )
    return threads.run(ranks, lambda comm: hpcai.fit(model, data, comm, **chosen))[0]


class Watcher:
    """A model that records its samples."""

    parameters = {"w": np.zeros(2)}

    def __init__(self):
        self.losses_of = []
        self.tested_on = []

    def predict(self, p, x):
        self.tested_on += list(np.rint((x + 1) * 127.5).astype(np.uint8))
        return np.zeros((len(x), 2))

    def loss_and_gradients(self, p, x, target):
        self.losses_of += list(np.rint((x + 1) * 127.5).astype(np.uint8))
        return 1.0, {"w": np.zeros(2)}


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["last", "first"])
def test_the_model_trains_on_the_transformed_images_and_is_tested_on_the_plain_ones(
    tmp_path, layout
):
    def arranged(x):
        return np.ascontiguousarray(np.moveaxis(x, 3, 1)) if layout == "first" else x

    model = Watcher()
    data = (arranged(X[:30]), Y[:30], arranged(X[30:]), Y[30:])
    fit(tmp_path, model=model, data=data, augment=WORDS, seed=7, image_channels=layout)
    steps = [transforms.crop(padding=2), transforms.flip(), transforms.erase(2)]
    # 30 for training, then 10 for testing
    for epoch, seen in enumerate((model.losses_of[-80:-50], model.losses_of[-40:-10])):
        expected = transforms.apply(
            steps, {"image": X[:30]}, transforms.sample_seeds(7, epoch, np.arange(30))
        )["image"]
        assert {image.tobytes() for image in seen} == {
            image.tobytes() for image in arranged(expected)
        }
    np.testing.assert_array_equal(model.tested_on[-10:], data[2])


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"zero": 3}])
def test_ranks_and_a_resume_within_an_epoch_do_not_change_the_result(tmp_path, options):
    """The last batch of an epoch has 2 samples, so one of 3 ranks has none."""
    words = f"{WORDS},vflip,rotate:20"
    expected = fit(tmp_path / "one", augment=words).scores(X)
    fit(tmp_path / "run", 3, augment=words, epochs=None, steps=4, **options)
    resumed = fit(
        tmp_path / "run",
        2,
        augment=words.replace("20", "20.0").split(","),
        resume="auto",
        **options,
    )
    np.testing.assert_allclose(resumed.scores(X), expected, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "now", "message"),
    [
        ("flip", "crop:1,flip", "made with --augment flip, but this run has --augment crop:1,flip"),
        ("flip", (), "made with --augment flip, but this run has no --augment"),
        ((), "flip", "made with no --augment, but this run has --augment flip"),
    ],
)
def test_a_resume_needs_the_same_augmentations(tmp_path, before, now, message):
    first = fit(tmp_path, augment=before, epochs=1)
    manifest = json.loads(Path(first.checkpoint, "manifest.json").read_text())
    assert ("augment" in manifest["meta"]["identity"]) == bool(before)
    with pytest.raises(CheckpointError, match=message):
        fit(tmp_path, augment=now, resume="auto")


@pytest.mark.parametrize(
    "words",
    [
        "crop",
        "crop:0",
        "crop:1.5",
        "crop:2:2",
        "flip:1",
        "mirror",
        "rotate:181",
        "rotate:nan",
        "erase:-1",
        "flip," * 17,
    ],
)
def test_wrong_words_are_refused_with_the_choices(words):
    with pytest.raises(UsageError, match=", ".join(augment.AUGMENTATIONS)):
        parser.parse(["--augment", words])


@pytest.mark.parametrize(
    ("x", "words", "message"),
    [
        (X.reshape(40, -1), "flip", r"expected images, .* got samples of shape \(144,\)"),
        (np.moveaxis(X, 3, 1), "flip", "use --image-channels first"),
        (X, "crop:6", "expected fewer pixels than a side of the images, which have 6 x 8"),
    ],
)
def test_data_that_cannot_be_augmented_are_refused_before_anything_is_written(
    tmp_path, x, words, message
):
    with pytest.raises(UsageError, match=message):
        fit(tmp_path / "run", 2, data=(x, Y), augment=words)
    assert not (tmp_path / "run").exists()
