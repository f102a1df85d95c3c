"""Residual nets and inferred shapes: gradients against PyTorch and finite differences, ranks, and
refusals.
"""

import numpy as np
import pytest

from hpcai import nn
from hpcai.checkpoint import weights
from hpcai.common import arena
from hpcai.data import from_arrays
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import models
from hpcai.nn.sequence import BatchPosition
from hpcai.parallel import stages
from hpcai.tools.export.cli import state_dict
from hpcai.tools.inference.model import restore
from tests.support.serve.trained import trained
from tests.support.train.loop import final, options, train
from tests.support.train.planned import build_model

pytestmark = pytest.mark.usefixtures("clean_environment")
LOSS = nn.softmax_cross_entropy()


def inferred(*parts, inputs=(8, 8)):
    return nn.sequential("own", *parts, loss=LOSS, inputs=inputs)


def own(data=None):
    """Every new layer, a branch that ends in ReLU, and a residual inside a residual."""
    return inferred(
        nn.conv2d("stem", outputs=4),
        *nn.residual(
            "outer", *nn.residual("inner", nn.conv2d("conv", outputs=4), nn.relu()), nn.dropout(0.2)
        ),
        nn.residual_block("block", 8, stride=2, dropout=0.3),
        *nn.residual(
            "down",
            nn.conv2d("strided", outputs=8, kernel=2, pad=0, stride=2),
            shortcut=[nn.avg_pool()],
        ),
        nn.group_norm("norm"),
        nn.flatten(),
        nn.dropout(0.5),
        nn.linear("scores", outputs=10),
    )


def evaluate(model, flat, x, labels, moment=None, defer=False):
    grads = np.zeros_like(flat)
    deferred = [] if defer else None
    params = models.per_layer(model, flat)
    views = models.per_layer(model, grads)
    caches = models.caches(model)
    y = models.forward(model, params, caches, x, moment=moment)
    dy = np.empty_like(y)
    loss, _ = model.loss.evaluate(dy, y, labels, 1.0)
    models.backward(model, params, views, caches, dy, deferred=deferred)
    models.gradients(model, params, views, caches, deferred or ())
    return loss, grads


@pytest.mark.slow
@pytest.mark.parametrize("defer", [False, True])
@pytest.mark.parametrize(
    "build", [own, lambda: nn.resnet((8, 8), 10, LOSS, (4, 8), 2, 0.25)], ids=["own", "resnet"]
)
def test_gradients_equal_finite_differences(build, defer):
    model = build()
    moment = BatchPosition(3, 5)
    flat = models.initialize(model, 0, np.float64)
    x = np.random.default_rng(1).normal(size=(3, 8, 8))
    labels = np.arange(3)
    _, grads = evaluate(model, flat, x, labels, moment, defer)
    for slot in model.layout.slots:
        direction = np.zeros_like(flat)
        direction[slot.start : slot.stop] = np.random.default_rng(2).normal(
            size=slot.stop - slot.start
        )
        high, low = (
            evaluate(model, flat + step * direction, x, labels, moment)[0] for step in (1e-7, -1e-7)
        )
        assert grads @ direction == pytest.approx((high - low) / 2e-7, rel=1e-5, abs=1e-6), (
            slot.name
        )


def torch_scores(torch, p, x):
    """The resnet with --channels 8,24 in PyTorch. p: parameters in PyTorch's layouts."""
    f = torch.nn.functional

    def conv(name, x, stride=1):
        return f.conv2d(
            x, p[f"{name}.weight"], p[f"{name}.bias"], stride, p[f"{name}.weight"].shape[2] // 2
        )

    def normal(name, x):
        return f.relu(f.group_norm(x, x.shape[1] // 4, p[f"{name}.weight"], p[f"{name}.bias"]))

    def branch(name, x, stride):
        return conv(
            f"{name}/conv2",
            normal(f"{name}/norm2", conv(f"{name}/conv1", normal(f"{name}/norm1", x), stride)),
        )

    x = f.max_pool2d(conv("stem", x), 2)
    x = x + branch("block1", x, 1)
    x = conv("block2/shortcut", x, 2) + branch("block2", x, 2)
    return f.linear(normal("norm", x).mean((2, 3)), p["scores.weight"], p["scores.bias"])


@pytest.mark.slow
def test_loss_and_gradients_equal_pytorchs(tmp_path):
    torch = pytest.importorskip("torch")
    x = np.random.default_rng(0).standard_normal((40, 11, 14, 3), np.float32)
    labels = np.arange(40) % 3
    path, _ = trained(tmp_path, "resnet", (x, labels), channels=(8, 24))
    stored = weights.read(path)
    restored = restore(path)
    p = {
        name: torch.tensor(array, dtype=torch.float64, requires_grad=True)
        for name, array in state_dict(stored).items()
    }
    model = restored.model
    flat = np.zeros(restored.model.layout.size, np.float32)
    for name, view in arena.views(flat, model.layout).items():
        view[...] = stored.arrays[name]
    loss, grads = evaluate(model, flat, x, labels)
    y = torch_scores(torch, p, torch.from_numpy(x).double().permute(0, 3, 1, 2))
    expected = torch.nn.functional.cross_entropy(y, torch.from_numpy(labels), reduction="sum")
    expected.backward()
    assert loss == pytest.approx(expected.item(), rel=1e-5)
    for name, gradient in state_dict(
        stored._replace(arrays=arena.views(grads, model.layout))
    ).items():
        np.testing.assert_allclose(
            gradient,
            p[name].grad,
            atol=2e-5 * max(1.0, p[name].grad.abs().max().item()),
            err_msg=name,
        )


@pytest.mark.parametrize("size", [1, 2, 3])
def test_average_pooling_takes_the_mean_of_whole_tiles(size):
    x = np.random.default_rng(0).normal(size=(2, 7, 6, 3))
    tiles = x[:, : 7 // size * size].reshape(2, 7 // size, size, 6 // size, size, 3)
    np.testing.assert_allclose(nn.avg_pool(size=size).forward({}, {}, x), tiles.mean((2, 4)))
    np.testing.assert_allclose(nn.global_avg_pool().forward({}, {}, x), x.mean((1, 2)))


def test_inferred_sizes_are_those_written_out():
    lazy = inferred(
        nn.conv2d("c", outputs=6, stride=2),
        nn.group_norm("n"),
        nn.flatten(),
        nn.linear("l", outputs=3),
        inputs=(9, 8, 2),
    )
    written = (
        nn.conv2d("c", 2, 6, stride=2),
        nn.group_norm("n", 6),
        nn.flatten((5, 4, 6)),
        nn.linear("l", 120, 3),
    )
    np.testing.assert_array_equal(
        models.initialize(lazy, 1), models.initialize(nn.sequential("own", *written, loss=LOSS), 1)
    )


@pytest.mark.parametrize(
    "channels, groups", [(1, 1), (6, 1), (8, 2), (20, 5), (32, 8), (37, 1), (256, 8)]
)
def test_the_default_groups(channels, groups):
    assert nn.group_norm("n", channels).settings["groups"] == groups


def dropped(model, x, moment):
    return models.forward(
        model,
        models.per_layer(model, models.initialize(model, 0)),
        models.caches(model),
        x,
        moment=moment,
    )


def test_dropout_depends_on_seed_step_layer_and_position_only():
    model = inferred(nn.dropout(0.25), nn.dropout(rate=0.25), inputs=(10, 20))
    x = np.ones((30, 10, 20), np.float32)
    whole = dropped(model, x, BatchPosition(4, 0))
    # the two layers have different masks
    assert (whole != 0).mean() == pytest.approx(0.75**2, abs=0.03)
    assert whole.mean() == pytest.approx(1, abs=0.05)
    np.testing.assert_array_equal(dropped(model, x[7:], BatchPosition(4, 7)), whole[7:])
    assert (dropped(model, x, BatchPosition(5, 0)) != whole).any()
    assert (dropped(models.with_seed(model, 1), x, BatchPosition(4, 0)) != whole).any()
    np.testing.assert_array_equal(dropped(model, x, None), x)


def test_dropout_of_tokens_counts_whole_sequences():
    model = inferred(nn.embedding("e", 9, 6, 4), nn.dropout("drop", 0.5), inputs=(4,))
    x = np.arange(20).reshape(5, 4) % 9
    np.testing.assert_array_equal(
        dropped(model, x[2:], BatchPosition(0, 2)), dropped(model, x, BatchPosition(0, 0))[8:]
    )


def test_the_seed_of_a_run_reaches_dropout(tmp_path):
    digits = from_arrays(np.ones((50, 8, 8), np.float32), np.arange(50) % 10)
    for model in (f"--model {__name__}:own", "--model resnet --dropout 0.5"):
        built = [
            build_model(options(tmp_path, *model.split(), "--seed", seed), digits) for seed in "001"
        ]
        first, again, other = (
            dropped(each, np.ones((2, 8, 8), np.float32), BatchPosition(0, 0)) for each in built
        )
        assert (first == again).all()
        assert (first != other).any()


def test_no_stage_divides_a_residual():
    model = own()
    for span in stages.groups(model):
        kinds = [layer.kind for layer in model.layers[span]]
        assert kinds.count("fork") == kinds.count("join")


RESNET = "--model resnet --channels 4,8 --blocks 2 --dropout 0.2 --augment crop:1,flip"


@pytest.mark.slow
@pytest.mark.parametrize("model", [RESNET, f"--model {__name__}:own"], ids=["resnet", "own"])
def test_ranks_meshes_and_a_resume_give_the_parameters_of_one_rank(tmp_path, model):
    flags = [
        *model.split(),
        "--dtype",
        "f64",
        "--optimizer",
        "momentum",
        "--batch",
        "14",
        "--seed",
        "7",
    ]
    train(1, options(tmp_path, *flags, "--steps", "6", run="one"))
    train(3, options(tmp_path, *flags, "--steps", "2", "--zero", "3"))
    pipeline = "--mesh pp=2 --micro-batches 2 --pipeline-schedule zb-h1"
    train(2, options(tmp_path, *flags, "--steps", "4", "--resume", "auto", *pipeline.split()))
    train(2, options(tmp_path, *flags, "--steps", "6", "--resume", "auto", "--recompute"))
    for name, expected in final(tmp_path, "one").items():
        np.testing.assert_allclose(final(tmp_path)[name], expected, atol=1e-10, err_msg=name)


@pytest.mark.slow
def test_a_resume_with_other_blocks_is_refused(tmp_path):
    train(1, options(tmp_path, *RESNET.split(), "--steps", "1"))
    with pytest.raises(CheckpointError, match="made with --blocks 2, but this run has --blocks 3"):
        train(
            1,
            options(tmp_path, *RESNET.split(), "--steps", "2", "--resume", "auto", "--blocks", "3"),
        )


@pytest.mark.parametrize(
    "build, message",
    [
        (
            lambda: inferred(nn.flatten(), inputs=None),
            r"layer 'flatten' gets its sizes, got None; .*inputs=data.shape",
        ),
        (lambda: inferred(nn.flatten(), inputs=(8, -1)), "expected the shape of a sample"),
        (lambda: nn.linear("l", 10), "got None; to infer the inputs, give only outputs=N"),
        (lambda: nn.conv2d("c", 32), "give only outputs=N"),
        (lambda: nn.conv2d("c", outputs=2, stride=0), "expected stride to be an integer from 1"),
        (lambda: nn.conv2d("c", outputs=2, pad="same"), "expected pad to be an integer from 0"),
        (lambda: nn.group_norm(32), "expected a layer's name as its first argument, got 32"),
        (lambda: nn.avg_pool(3), "expected a layer's name"),
        (lambda: nn.dropout(1.0), "expected a dropout rate from 0 to below 1, got 1.0"),
        (lambda: nn.dropout("d"), "expected a dropout rate"),
        (lambda: nn.dropout("d", 0.5, seed=3), "all of seed, number, context and width"),
        (lambda: nn.residual_block("b", 8, dropout=-1), "expected a dropout rate"),
        (lambda: nn.resnet((8, 8), 3, LOSS, ()), "at least one"),
        (lambda: nn.resnet((8, 8), 3, LOSS, blocks=0), "expected blocks"),
        (lambda: nn.resnet((64,), 3, LOSS), "model resnet needs images"),
        (lambda: nn.flatten().forward({}, {}, np.ones((1, 2))), "has no sizes yet"),
        (
            lambda: inferred(nn.conv2d("c", outputs=6), nn.group_norm("n", groups=4)),
            "divides 6 channels, got 4",
        ),
        (
            lambda: inferred(nn.conv2d("c", outputs=6), inputs=(64,)),
            r"expected images .* got samples of shape \(64,\)",
        ),
        (
            lambda: inferred(nn.conv2d("c", outputs=6, kernel=11, pad=0)),
            "at least as large as the kernel",
        ),
        (
            lambda: inferred(nn.conv2d("c", outputs=6), nn.max_pool(size=9)),
            "its output would be empty",
        ),
        (
            lambda: inferred(nn.conv2d("c", outputs=6), nn.linear("l", outputs=3)),
            r"put nn.flatten\(\) or",
        ),
        (
            lambda: inferred(nn.flatten(), *nn.residual("r", nn.linear("l", outputs=1))),
            r"gives \(64,\) like the shortcut",
        ),
        (
            lambda: inferred(*nn.residual("r", nn.relu()), *nn.residual("r", nn.relu())),
            "two residual blocks are called 'r'",
        ),
    ],
)
def test_refusals(build, message):
    with pytest.raises(UsageError, match=message):
        build()
