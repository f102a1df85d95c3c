"""Each option of training has its effect: steps of a model with a known gradient are those of its
documentation, in plain numpy.
"""

import itertools
import json
import math
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai import optim
from tests.support.train.known_gradient import BEGIN, SAMPLES, STEPS, Nearest, X

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


def went(tmp_path, ranks=1, **options):
    """The parameters after STEPS steps with all samples in each batch, and the values of each
    step's event.
    """
    steps = []
    settings = {
        "batch": SAMPLES,
        "steps": STEPS,
        "dtype": "f64",
        "run_dir": str(tmp_path / "run"),
        "after_step": steps.append,
    }

    def run(comm):
        return hpcai.fit(
            Nearest, (X, np.zeros(SAMPLES), X[:2], np.zeros(2)), comm, **(settings | options)
        )

    parameters = hpcai.run_threads(ranks, run)[0].parameters
    return {name.removeprefix("external."): value for name, value in parameters.items()}, steps


def sgd(p, g, state, lr, momentum=0.0, decay=0.0):
    state["m"] = momentum * state.get("m", 0) + g + decay * p
    return p - lr * state["m"]


def nesterov(p, g, state, lr, momentum=0.9, decay=0.0):
    g = g + decay * p
    state["m"] = momentum * state.get("m", 0) + g
    return p - lr * (g + momentum * state["m"])


def direction(g, state, eps=1e-8):
    t = state["t"] = state.get("t", 0) + 1
    state["m"], state["v"] = (
        0.9 * state.get("m", 0) + 0.1 * g,
        0.999 * state.get("v", 0) + 0.001 * g**2,
    )
    return state["m"] / (1 - 0.9**t) / (np.sqrt(state["v"] / (1 - 0.999**t)) + eps)


def adam(p, g, state, lr, decay=0.0):
    return p - lr * direction(g + decay * p, state)


def adamw(p, g, state, lr, decay=0.01):
    return p - lr * (direction(g, state) + decay * p)


def lamb(p, g, state, lr, decay=0.01):
    u = direction(g, state, 1e-6) + decay * p
    return p - lr * np.linalg.norm(p) / np.linalg.norm(u) * u


def expected(update, rates, clip=math.inf, factor=1.0, **more):
    """The parameters after a step with each of these learning rates."""
    parameters = dict(BEGIN)
    states = {name: {} for name in BEGIN}
    mean = X.mean(0)
    for lr in rates:
        optimum = {"matrix": mean[:4].reshape(2, 2), "vector": mean[4:]}
        grads = {name: factor * (p - optimum[name]) for name, p in parameters.items()}
        scale = min(1, clip / math.sqrt(sum((g**2).sum() for g in grads.values())))
        parameters = {
            name: update(p, scale * grads[name], states[name], lr, **more)
            for name, p in parameters.items()
        }
    return parameters


OPTIMIZERS = {
    "sgd": ({}, sgd, 0.1, {}),
    "sgd, momentum": ({"momentum": 0.5}, sgd, 0.1, {"momentum": 0.5}),
    "sgd, decay": ({"weight_decay": 0.3}, sgd, 0.1, {"decay": 0.3}),
    "momentum": ({}, sgd, 0.02, {"momentum": 0.9}),
    "momentum, both": (
        {"momentum": 0.6, "weight_decay": 0.2},
        sgd,
        0.02,
        {"momentum": 0.6, "decay": 0.2},
    ),
    "nesterov": ({}, nesterov, 0.02, {}),
    "nesterov, both": (
        {"momentum": 0.6, "weight_decay": 0.2},
        nesterov,
        0.02,
        {"momentum": 0.6, "decay": 0.2},
    ),
    "adam": ({}, adam, 0.001, {}),
    "adam, decay": ({"weight_decay": 0.4}, adam, 0.001, {"decay": 0.4}),
    "adamw": ({}, adamw, 0.001, {}),
    "adamw, decay": ({"weight_decay": 0.4}, adamw, 0.001, {"decay": 0.4}),
    "lamb": ({}, lamb, 0.005, {}),
    "lamb, decay": ({"weight_decay": 0.4}, lamb, 0.005, {"decay": 0.4}),
}
"""Options, what they are in numpy, and the default learning rate."""


@pytest.mark.parametrize("case", OPTIMIZERS)
def test_optimizers_do_as_documented_with_their_options(tmp_path, case):
    options, update, lr, more = OPTIMIZERS[case]
    for settings in ({}, {"lr": 0.05}):
        parameters, _ = went(
            tmp_path / f"{len(settings)}", optimizer=case.partition(",")[0], **options, **settings
        )
        reference = expected(update, [settings.get("lr", lr)] * STEPS, **more)
        for name in BEGIN:
            assert np.allclose(parameters[name], reference[name], rtol=1e-9), name


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["wsd", "cosine"])
def test_a_published_recipe_equals_torch_and_transformers(tmp_path, schedule):
    torch = pytest.importorskip("torch")
    optimization = pytest.importorskip("transformers.optimization")
    matrix = torch.tensor(BEGIN["matrix"], requires_grad=True)
    optimizer = torch.optim.AdamW([matrix], 0.2, betas=(0.8, 0.95), eps=0.01, weight_decay=0.1)
    if schedule == "wsd":
        rates = optimization.get_wsd_schedule(
            optimizer, 0, 4, num_training_steps=STEPS, decay_type="linear", min_lr_ratio=0.1
        )
    else:
        rates = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS, eta_min=0.02)
    for _ in range(STEPS):
        matrix.grad = matrix.detach() - torch.tensor(X.mean(0)[:4].reshape(2, 2))
        optimizer.step()
        rates.step()
    adam = {"adam_beta1": 0.8, "adam_beta2": 0.95, "adam_epsilon": 0.01, "weight_decay": 0.1}
    decay = {"lr": 0.2, "lr_schedule": schedule, "lr_final": 0.02}
    if schedule == "wsd":
        decay["lr_decay_steps"] = 4
    parameters, _ = went(tmp_path, optimizer="adamw", **adam, **decay)
    assert np.allclose(parameters["matrix"], matrix.detach().numpy(), rtol=1e-9)


SCHEDULES = {
    "wsd": (
        {"lr_schedule": "wsd", "lr_warmup_steps": 1, "lr_decay_steps": 3},
        [1 / 2, 1, 1, 1, 1, 2 / 3, 1 / 3],
    ),
    "constant": ({}, [1, 1, 1, 1, 1, 1, 1]),
    "warm-up": ({"lr_warmup_steps": 3}, [1 / 4, 2 / 4, 3 / 4, 1, 1, 1, 1]),
    "step": ({"lr_schedule": "step", "lr_decay_steps": 3}, [1, 1, 1, 0.1, 0.1, 0.1, 0.01]),
    "step, warm-up": (
        {"lr_schedule": "step", "lr_decay_steps": 3, "lr_warmup_steps": 2},
        [1 / 3, 2 / 3, 1, 0.1, 0.1, 0.1, 0.01],
    ),
    "cosine": ({"lr_schedule": "cosine"}, [(1 + math.cos(math.pi * i / 7)) / 2 for i in range(7)]),
    "cosine, warm-up": (
        {"lr_schedule": "cosine", "lr_warmup_steps": 2},
        [1 / 3, 2 / 3, *((1 + math.cos(math.pi * i / 5)) / 2 for i in range(5))],
    ),
}


@pytest.mark.parametrize("case", SCHEDULES)
def test_each_step_has_the_rate_of_its_schedule(tmp_path, case):
    options, shares = SCHEDULES[case]
    rates = [0.2 * share for share in shares]
    parameters, steps = went(tmp_path, optimizer="sgd", lr=0.2, **options)
    assert [record["lr"] for record in steps] == pytest.approx(rates)
    assert np.allclose(parameters["matrix"], expected(sgd, rates)["matrix"])
    lines = (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["lr"] for line in lines] == pytest.approx(rates)
    done = 4  # a run that is resumed has the rates of the rest
    _, first = went(
        tmp_path / "b",
        optimizer="sgd",
        lr=0.2,
        checkpoint_steps=done,
        after_step=None,
        keep_checkpoints=9,
        **options,
    )
    assert not first
    at = tmp_path / "b" / "run" / "checkpoints" / f"step-{done:09}"
    parameters, rest = went(tmp_path / "c", optimizer="sgd", lr=0.2, resume=str(at), **options)
    assert [record["lr"] for record in rest] == pytest.approx(rates[done:])
    assert np.allclose(parameters["matrix"], expected(sgd, rates)["matrix"])


NO_MATTER = {
    "micro-batches": (1, {"micro_batches": 8}),
    "ranks": (3, {}),
    "ranks of several micro-batches": (2, {"micro_batches": 3}),
    "ZeRO-1": (2, {"zero": 1}),
    "buckets": (2, {"overlap": "always", "bucket_bytes": 32}),
    "ring": (3, {"allreduce_algorithm": "ring"}),
}


@pytest.mark.parametrize("case", NO_MATTER)
@pytest.mark.parametrize(
    ("options", "more"),
    [
        ({"clip_norm": 0.5}, {"clip": 0.5}),
        ({"loss_reduction": "sum", "lr": 0.002}, {"factor": SAMPLES}),
        (
            {"loss_reduction": "sum", "lr": 0.002, "clip_norm": 9.0},
            {"factor": SAMPLES, "clip": 9.0},
        ),
    ],
    ids=["clipped", "sum", "sum, clipped"],
)
def test_gradients_are_clipped_and_summed_as_the_options_say_however_they_are_computed(
    tmp_path, case, options, more
):
    ranks, others = NO_MATTER[case]
    parameters, steps = went(
        tmp_path, ranks, optimizer="momentum", **{"lr": 0.02} | options | others
    )
    reference = expected(sgd, [options.get("lr", 0.02)] * STEPS, momentum=0.9, **more)
    for name in BEGIN:
        assert np.allclose(parameters[name], reference[name], rtol=1e-9), name
    begin = np.concatenate([BEGIN["matrix"].ravel(), BEGIN["vector"]])
    # before clipping
    assert steps[0]["grad_norm"] == pytest.approx(
        more.get("factor", 1) * np.linalg.norm(begin - X.mean(0))
    )
    assert steps[0]["loss"] == pytest.approx(((begin - X) ** 2).sum(1).mean() / 2)


def erf(x):
    return np.vectorize(math.erf)(x)


GELU = {
    "exact": lambda x: x * (1 + erf(x / math.sqrt(2))) / 2,
    "tanh": lambda x: x * (1 + np.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * x**3))) / 2,
}


@pytest.mark.parametrize("activation", ["relu", "gelu"])
def test_an_mlp_has_its_widths_and_activation(tmp_path, activation):
    run = hpcai.fit(
        "mlp",
        "digits",
        steps=9,
        lr=0.02,
        hidden=(7, 5),
        activation=activation,
        dtype="f64",
        run_dir=str(tmp_path),
    )
    p = run.parameters
    y = np.random.default_rng(0).integers(0, 17, (9, 64)).astype(float)
    assert [value.shape for value in p.values()] == [(64, 7), (7,), (7, 5), (5,), (5, 10), (10,)]
    x = y * run.data.scale + run.data.shift
    for i in (1, 2, 3):
        x = x @ p[f"linear{i}.weight"] + p[f"linear{i}.bias"]
        x = x if i == 3 else np.maximum(x, 0) if activation == "relu" else GELU["exact"](x)
    assert np.allclose(run.scores(y), x, atol=1e-6)


def gpt_scores(p, ids, layers=1, heads=2, norm="layer", tied=False, gelu="exact"):
    """A GPT in plain numpy, by the names of its parameters."""

    def normed(x, name):
        if norm == "layer":
            x = x - x.mean(-1, keepdims=True)
        x = x / np.sqrt((x**2).mean(-1, keepdims=True) + 1e-5) * p[f"{name}.weight"]
        return x + p[f"{name}.bias"] if norm == "layer" else x

    context = ids.shape[1]
    y = p["embedding.token"][ids] + p["embedding.position"]
    for i in range(1, layers + 1):
        name = f"block{i}/attention"
        x = normed(y, f"{name}/norm")
        weight = p[f"{name}/qkv.weight"]
        out = 0
        for head in range(heads):
            q, k, v = (
                x @ weight[block, head].T + p[f"{name}/qkv.bias"][block, head] for block in range(3)
            )
            d = weight.shape[2]
            scores = np.where(
                np.tri(context, dtype=bool), q @ k.transpose(0, 2, 1) / math.sqrt(d), -np.inf
            )
            e = np.exp(scores - scores.max(-1, keepdims=True))
            out = (
                out
                + e
                / e.sum(-1, keepdims=True)
                @ v
                @ p[f"{name}/out.weight"][head * d : (head + 1) * d]
            )
        y = y + out + p[f"{name}/out.bias"]
        name = f"block{i}/hidden"
        x = GELU[gelu](normed(y, f"{name}/norm") @ p[f"{name}/up.weight"].T + p[f"{name}/up.bias"])
        y = y + x @ p[f"{name}/down.weight"] + p[f"{name}/down.bias"]
    return normed(y, "head/norm") @ p["embedding.token" if tied else "head.token"].T


GPTS = {
    "plain": {},
    "layers": {"layers": 2},
    "heads": {"heads": 4},
    "head width": {"head_width": 6},
    "hidden width": {"hidden_width": 24},
    "RMSNorm": {"norm": "rms"},
    "tied": {"tied": True},
    "GELU by tanh": {"gelu": "tanh"},
    "all of them": {
        "layers": 2,
        "heads": 4,
        "head_width": 6,
        "hidden_width": 24,
        "norm": "rms",
        "tied": True,
        "gelu": "tanh",
    },
    "more than ten layers": {"layers": 11},  # block10 comes after block2
}


@pytest.mark.parametrize("case", GPTS)
def test_a_gpt_is_what_its_options_describe(tmp_path, case):
    options = GPTS[case]
    (tmp_path / "t.txt").write_bytes(
        bytes(np.random.default_rng(0).integers(97, 123, 900, np.uint8))
    )
    settings = {
        "layers": 1,
        "width": 16,
        "heads": 2,
        "context": 8,
        "batch": 8,
        "steps": 12,
        "lr": 0.05,
        "dtype": "f64",
    }
    run = hpcai.fit(
        "gpt", f"text:{tmp_path / 't.txt'}", run_dir=str(tmp_path / "run"), **settings | options
    )
    p = run.parameters
    ids = np.random.default_rng(1).integers(97, 123, (3, 8))
    heads = options.get("heads", 2)
    assert p["block1/attention/qkv.weight"].shape == (
        3,
        heads,
        options.get("head_width", 16 // heads),
        16,
    )
    assert p["block1/hidden/up.weight"].shape == (options.get("hidden_width", 64), 16)
    assert sum(name.endswith("up.weight") for name in p) == options.get("layers", 1)
    shape_options = {name: value for name, value in options.items() if not name.endswith("width")}
    assert np.allclose(
        run.scores(ids), gpt_scores(p, ids, **shape_options).reshape(-1, 256), rtol=1e-6, atol=1e-6
    )


def test_dropout_drops_its_fraction_only_in_training(tmp_path):
    """Without a rate nothing is learned: losses of steps differ by the masks, those of evaluations
    do not.
    """
    (tmp_path / "t.txt").write_bytes(
        bytes(np.random.default_rng(0).integers(97, 123, 900, np.uint8))
    )
    settings = {
        "layers": 1,
        "width": 16,
        "heads": 2,
        "context": 8,
        "batch": 8,
        "steps": 3,
        "lr": 1e-30,  # biases begin at 0, so even 1e-12 can change a rounding
    }
    outcomes = {}
    for rate, seed in ((0.0, 0), (0.9, 0), (0.9, 1)):
        steps = []
        folder = str(tmp_path / f"{rate} {seed}")
        run = hpcai.fit(
            "gpt",
            f"text:{tmp_path / 't.txt'}",
            run_dir=folder,
            dropout=rate,
            after_step=steps.append,
            **settings,
        )
        outcomes[rate, seed] = [record["loss"] for record in steps], run.summary["test_loss"]
    assert outcomes[0.0, 0][1] == outcomes[0.9, 0][1]
    assert outcomes[0.0, 0][0] != outcomes[0.9, 0][0] == outcomes[0.9, 1][0]


def test_the_seed_draws_parameters_and_the_order_of_samples(tmp_path):
    seen = {}

    class Noting(Nearest):
        def loss_and_gradients(self, parameters, x, target):
            seen.setdefault(self.run, []).append(x[:, 0].tolist())
            return super().loss_and_gradients(parameters, x, target)

        def loss(self, parameters, x, target):  # for evaluations
            return 0.0

    for run, seed in enumerate((0, 0, 1)):
        model = Noting()
        model.run = run
        data = (X, np.zeros(SAMPLES), X[:2], np.zeros(2))
        hpcai.fit(
            model,
            data,
            batch=10,
            epochs=2,
            seed=seed,
            dtype="f64",
            run_dir=str(tmp_path / str(run)),
        )
    epochs = (
        [[*itertools.chain(*seen[run][:3])] for run in range(3)],
        [[*itertools.chain(*seen[run][3:6])] for run in range(3)],
    )
    assert epochs[0][0] == epochs[0][1] != epochs[0][2]
    assert epochs[0][0] != epochs[1][0]
    # each sample once an epoch
    assert all(sorted(order) == sorted(X[:, 0].tolist()) for some in epochs for order in some)
    weights = [
        hpcai.fit(
            "softmax", "digits", steps=1, lr=1e-12, seed=seed, run_dir=str(tmp_path / f"s{i}")
        ).parameters["linear1.weight"]
        for i, seed in enumerate((0, 0, 1))
    ]
    assert np.array_equal(weights[0], weights[1])
    assert abs(weights[0] - weights[2]).max() > 0.01


@pytest.mark.parametrize(
    ("options", "length"),
    [
        ({"epochs": 3}, 9),
        ({"steps": 4}, 4),
        ({"epochs": 1, "steps": 7}, 3),
        ({"epochs": 2, "batch": 24}, 2),
        ({"epochs": 2, "batch": 7, "validation": 0.25}, 6),  # 18 samples are left
    ],
)
def test_a_run_has_as_many_steps_as_its_options_say(tmp_path, options, length):
    _, steps = went(tmp_path, **{"batch": 10, "steps": None, "epochs": None} | options)
    assert [record["step"] for record in steps] == [*range(1, length + 1)]


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ({"checkpoint_steps": 2, "keep_checkpoints": 9}, [2, 3, 4, 6, 7]),
        ({"checkpoint_steps": 2, "keep_checkpoints": 3}, [4, 6, 7]),
        ({"checkpoint_steps": 0, "keep_checkpoints": 9}, [7]),
        ({"checkpoint_steps": 5, "keep_checkpoints": 1}, [7]),
    ],
)
def test_checkpoints_are_written_and_kept_as_the_options_say(tmp_path, options, kept):
    """An epoch has 3 steps, and the run 7."""
    went(tmp_path, batch=10, checkpoint_dir=str(tmp_path / "there"), **options)
    assert (
        sorted(int(path.name.removeprefix("step-")) for path in (tmp_path / "there").glob("step-*"))
        == kept
    )
    assert not (tmp_path / "run" / "checkpoints").exists()


def test_each_output_lies_where_its_option_says(tmp_path, capsys):
    """A text of which one letter always follows the other, so that the sample is known."""
    pytest.importorskip("tensorboardX")
    from tests.support.monitor.tensorboard import records

    (tmp_path / "t.txt").write_bytes(b"ab" * 600)
    steps = []
    folder = tmp_path / "run"
    run = hpcai.fit(
        "gpt",
        f"text:{tmp_path / 't.txt'}",
        run_dir=str(folder),
        metrics_file=str(tmp_path / "m" / "all.jsonl"),
        trace_file=str(tmp_path / "trace.json"),
        checkpoint_dir=str(tmp_path / "kept"),
        tensorboard=True,
        sample_bytes=37,
        after_step=steps.append,
        layers=1,
        width=16,
        heads=2,
        context=8,
        batch=16,
        steps=40,
        lr=0.05,
    )
    written = [
        json.loads(line)["loss"] for line in (tmp_path / "m" / "all.jsonl").read_text().splitlines()
    ]
    assert written == [path["loss"] for path in steps]
    assert len(written) == 40
    assert (
        json.loads((folder / "summary.json").read_text())["test_loss"]
        == run.history[-1]["test_loss"]
    )
    assert json.loads((tmp_path / "trace.json").read_text())
    assert not {"metrics.jsonl", "checkpoints"} & {path.name for path in folder.iterdir()}
    assert Path(run.checkpoint).parent == tmp_path / "kept"
    shown = [
        (event.step, value.simple_value)
        for event in records(folder / "tensorboard")
        for value in event.summary.value
        if value.tag == "train/loss"
    ]
    assert shown
    assert all(value == pytest.approx(written[step - 1]) for step, value in shown)
    sample = capsys.readouterr().out.rstrip("\n").rpartition("\n")[2]
    assert len(sample) == 37
    assert sample[1:] in "ab" * 20


@pytest.mark.parametrize("options", [{}, {"momentum": 0.5}, {"weight_decay": 0.5}], ids=str)
def test_muon_takes_its_options_as_the_function_does(tmp_path, options):
    """Of an mlp of three matrices the one between the first and the last is orthogonalized."""
    more = {"momentum": "mu", "weight_decay": "weight_decay"}

    def own_optimizer(model):
        inner = [slot for slot in model.layout.slots if slot.name == "linear2.weight"]
        return optim.muon(
            model.layout, inner, **{more[name]: value for name, value in options.items()}
        )

    settings = {"hidden": (12, 8), "steps": 5, "lr": 0.05, "dtype": "f64"}
    named = hpcai.fit(
        "mlp", "digits", optimizer="muon", run_dir=str(tmp_path / "named"), **settings, **options
    ).parameters
    own = hpcai.fit(
        "mlp", "digits", optimizer=own_optimizer, run_dir=str(tmp_path / "own"), **settings
    ).parameters
    for name in own:
        assert np.allclose(named[name], own[name], rtol=1e-9, atol=1e-12), name
