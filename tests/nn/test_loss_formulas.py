"""Losses and sparse models are those of their formulas in plain numpy, with weights and
temperatures that are not the default.
"""

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.nn import teacher
from hpcai.nn.fake_quantization import Ranges
from hpcai.nn.gpt_model import Shape, gpt

RNG = np.random.default_rng(0)
Y = RNG.normal(size=(5, 4)) * 2
LABELS = np.array([0, 3, 1, 1, 2])


def log_softmax(y):
    return y - np.log(np.exp(y).sum(1, keepdims=True))


def entropy(y, labels=LABELS, weights=None):
    losses = -log_softmax(y)[np.arange(len(y)), labels]
    return (losses if weights is None else losses * np.array(weights)[labels]).sum()


def slopes(loss, y):
    """The gradient by central differences."""
    gradient = np.zeros_like(y)
    for at in np.ndindex(*y.shape):
        step = np.zeros_like(y)
        step[at] = 1e-5
        gradient[at] = (loss(y + step) - loss(y - step)) / 2e-5
    return gradient


def divergence(t, y, heat):
    p = log_softmax(t / heat)
    q = log_softmax(y / heat)
    return (np.exp(p) * (p - q)).sum()


TEACHER = RNG.normal(size=(5, 4)) * 3
TARGETS = RNG.normal(size=Y.shape)
LOSSES = {
    "plain": (nn.softmax_cross_entropy(), LABELS, entropy),
    "weights": (
        nn.softmax_cross_entropy([1, 2, 0, 5]),
        LABELS,
        lambda y: entropy(y, weights=[1, 2, 0, 5]),
    ),
    "squares": (nn.mean_squared_error(), TARGETS, lambda y: ((y - TARGETS) ** 2).mean(1).sum()),
    "tokens": (nn.token_cross_entropy(tokens=4), LABELS[:, None], entropy),
}


@pytest.mark.parametrize("case", LOSSES)
@pytest.mark.parametrize("scale", [1.0, 0.25])
def test_a_loss_is_its_sum_over_rows_and_the_scaled_gradient(case, scale):
    loss, target, expected = LOSSES[case]
    dy = np.empty_like(Y)
    actual, correct = loss.evaluate(dy, Y.copy(), target, scale)
    assert actual == pytest.approx(expected(Y))
    assert np.allclose(dy, scale * slopes(expected, Y), atol=1e-7)
    assert not loss.counts or correct == (Y.argmax(1) == LABELS).sum()


@pytest.mark.parametrize(("heat", "weight"), [(1.0, 0.5), (4.0, 0.9), (2.5, 0.0), (2.5, 1.0)])
def test_a_teacher_has_its_weight_and_temperature(heat, weight):
    def reference(y):
        return (1 - weight) * entropy(y) + weight * heat**2 * divergence(TEACHER, y, heat)

    loss = teacher.distillation_loss(nn.softmax_cross_entropy(), lambda x: TEACHER[x], heat, weight)
    dy = np.empty_like(Y)
    actual, _ = loss.in_training(dy, Y.copy(), np.arange(5), LABELS, 0.5)
    assert actual == pytest.approx(reference(Y))
    assert np.allclose(dy, 0.5 * slopes(reference, Y), atol=1e-7)


@pytest.mark.parametrize("model", ["logistic", "fm"])
@pytest.mark.slow
def test_sparse_models_are_sums_over_features_and_pairs(tmp_path, model):
    x = np.where(RNG.random((60, 7)) < 0.4, RNG.normal(size=(60, 7)), 0).round(3)
    lines = (
        f"{i % 2} " + " ".join(f"{k + 1}:{row[k]}" for k in np.flatnonzero(row))
        for i, row in enumerate(x)
    )
    (tmp_path / "data.svm").write_text("\n".join(lines) + "\n")
    data = f"svmlight:{tmp_path / 'data.svm'}"
    options = {"factors": 3} if model == "fm" else {}
    run = hpcai.fit(
        model, data, epochs=20, batch=8, lr=0.1, run_dir=str(tmp_path / "run"), **options
    )
    p = {name.partition(".")[2]: value.astype(float) for name, value in run.parameters.items()}
    first = len(p["weight"]) - 7  # features may count from 0 or 1
    z = x @ p["weight"][first:] + p["bias"]
    if model == "fm":
        v = p["factors"][first:]
        assert v.shape == (7, 3)
        z += sum((v[i] @ v[k]) * x[:, i] * x[:, k] for i in range(7) for k in range(i))
    predicted = hpcai.predictions(str(tmp_path / "run"), data, top=2).columns
    likely = np.where(
        predicted["class_1"] == 1, predicted["probability_1"], predicted["probability_2"]
    )
    assert np.allclose(likely, 1 / (1 + np.exp(-z)), atol=1e-5)
    assert abs(z).max() > 0.5


def test_a_mean_is_over_samples_even_with_several_regression_targets(tmp_path):
    """Of |p - target|^2 / 2 the gradient is p - target; parts of a batch are of different lengths."""
    x = RNG.normal(size=(11, 3))
    target = RNG.normal(size=(11, 2))

    class CustomModel:
        def __init__(self):
            self.parameters = {"p": np.array([3.0, -2.0])}

        def loss_and_gradients(self, parameters, x, target):
            off = parameters["p"] - target
            return (off**2).sum(1).mean() / 2, {"p": off.mean(0)}

    class Rows:
        def __init__(self, part):
            self.x = x[part]
            self.target = target[part]

        def __len__(self):
            return len(self.x)

        def take(self, index):
            return self.x[index], self.target[index]

    options = {
        "steps": 1,
        "batch": 12,
        "lr": 0.5,
        "optimizer": "sgd",
        "dtype": "f64",
        "micro_batches": 2,
        "run_dir": str(tmp_path),
    }
    data = Rows(slice(None)), Rows(slice(4))
    run = hpcai.run_threads(2, lambda comm: hpcai.fit(CustomModel, data, comm, **options))[0]
    (actual,) = run.parameters.values()
    assert np.allclose(actual, [3, -2] - 0.5 * ([3, -2] - target.mean(0)))
    assert run.history[-1]["test_loss"] == pytest.approx(
        ((actual - target[:4]) ** 2).sum(1).mean() / 2
    )


def test_each_hidden_layer_has_the_requested_activation():
    for name, kind in ("relu", "relu"), ("gelu", "gelu"):
        model = nn.mlp((4,), 2, nn.softmax_cross_entropy(), (3, 5), name)
        assert [
            layer.name for layer in model.layers if layer.name.startswith(("relu", "gelu"))
        ] == [f"{kind}1", f"{kind}2"]


def test_all_norms_of_a_gpt_are_of_the_requested_kind():
    for norm, biases in ("layer", 5), ("rms", 0):
        model = gpt(Shape(layers=2, width=8, heads=2, context=4, norm=norm))
        names = [slot.name for slot in model.layout.slots if "norm" in slot.name]
        assert (
            len([name for name in names if name.endswith("weight")]),
            sum(name.endswith("bias") for name in names),
        ) == (
            5,
            biases,
        )


def test_the_range_of_inputs_is_that_of_all_micro_batches_of_a_step():
    ranges = Ranges(("matrix",), np.zeros((1, 2), np.float32), np.zeros((1, 2), np.float32))
    for x in [-1, 5], [-3, 2], [0, 1]:
        ranges.watch(0, np.array(x, np.float32))
    assert ranges.seen.tolist() == [[3, 5]]


def test_the_hidden_layer_of_a_cnn_has_the_requested_width(tmp_path):
    images = RNG.integers(0, 256, (40, 8, 8)).astype(np.uint8)
    labels = np.arange(40) % 3
    options = {"channels": (2,), "steps": 1, "batch": 8, "run_dir": str(tmp_path / "run")}
    for width in None, 7:
        run = hpcai.fit("cnn", (images, labels), hidden_width=width, **options).parameters
        assert [*run.values()][-1].shape == (3,)
        assert [*run.values()][-2].shape == (width or 128, 3)
