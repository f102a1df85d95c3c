"""Any model of hpcai's layers trains on tensor-parallel ranks as on one rank."""

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.errors import UsageError
from hpcai.nn.split import UNSPLIT
from hpcai.nn.split_linears import with_split_linears
from tests.support.train.loop import final, options, train

OWN = f"--model {__name__}:own_model"
MLP = "--hidden 17,16,17,16"


def centered():
    """A layer that needs whole rows, with a parameter."""

    def forward(params, cache, x):
        return x - x.mean(1, keepdims=True) + params["shift"]

    def gradients(params, grads, cache, dy):
        grads["shift"][...] = dy.sum()

    def backward(params, cache, dy):
        return dy - dy.mean(1, keepdims=True)

    return nn.Layer("centered", {"shift": nn.Parameter((1,), 0.1)}, forward, backward, gradients)


def own_model(data):
    inner = nn.linear("up", outputs=19), nn.gelu(), nn.linear("down", outputs=7)
    doubled = nn.linear("doubled", 7, 7)
    return nn.sequential(
        "own",
        nn.flatten(),
        nn.linear("first", outputs=11),
        centered(),
        *nn.residual("block", *inner, shortcut=nn.linear("skip", outputs=7)),
        doubled._replace(forward=lambda *arguments: 2 * doubled.forward(*arguments)),
        nn.dropout(0.2),
        nn.linear("last", outputs=data.outputs),
        inputs=data.shape,
        loss=nn.softmax_cross_entropy(),
    )


def run(tmp_path, name, ranks, flags):
    common = "--dtype f64 --steps 6 --batch 42 --clip-norm 0.1"
    return train(ranks, options(tmp_path, *f"{common} {flags}".split(), run=name))


def assert_close(tmp_path, atol=1e-9):
    expected = final(tmp_path, "one")
    found = final(tmp_path, "split")
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=atol, err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("model", [MLP, OWN], ids=["mlp", "own"])
@pytest.mark.parametrize(
    "ranks, mesh",
    [
        (2, "tp=2"),
        (3, "tp=3 --recompute"),
        (8, "dp=2,tp=2,pp=2 --micro-batches 3 --pipeline-schedule zb-h1 --zero 1"),
        (4, "tp=2 --zero 3"),
    ],
)
def test_every_mesh_trains_as_one_rank(tmp_path, model, ranks, mesh):
    one = run(tmp_path, "one", 1, model)
    split = run(tmp_path, "split", ranks, f"{model} --mesh {mesh}")
    assert_close(tmp_path)
    assert split["test_loss"] == pytest.approx(one["test_loss"])
    assert [split[key] for key in ("classes", "parameters")] == [one["classes"], one["parameters"]]


def test_a_checkpoint_moves_between_meshes(tmp_path):
    run(tmp_path, "one", 1, OWN)
    for steps, ranks, mesh in ((2, 3, "tp=3"), (3, 2, "pp=2"), (6, 2, "tp=2")):
        run(tmp_path, "split", ranks, f"{OWN} --mesh {mesh} --steps {steps} --resume auto")
    assert_close(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags, atol",
    [
        ("--dtype f32 --compress int8 --compress-smallest 1", 1e-3),
        ("--dtype bf16", 1e-2),
        ("--prune 0.5", 1e-9),
        ("--batch 479", 1e-9),
    ],
)
def test_other_options_resume_with_fewer_splits(tmp_path, flags, atol):
    flags = f"{MLP} --optimizer sgd {flags} --checkpoint-steps 3 --keep-checkpoints 3"
    run(tmp_path, "one", 1, flags)
    run(tmp_path, "first", 6, f"{flags} --mesh tp=3")
    middle = tmp_path / "first" / "checkpoints" / "step-000000003"
    run(tmp_path, "split", 4, f"{flags} --mesh tp=2 --resume {middle}")
    found, expected = (hpcai.load(tmp_path / name).parameters for name in ("split", "one"))
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=atol)


def test_a_regression_has_the_metrics_and_predictions_of_one_rank(tmp_path):
    x = np.random.default_rng(0).normal(size=(100, 3))

    def program(comm):
        settings = {"mesh": f"tp={comm.size}", "run_dir": tmp_path / str(comm.size), "comm": comm}
        trained = hpcai.fit("mlp", (x, x.sum(1)), hidden=(9,), steps=3, **settings)
        return [trained.summary["test_r2"], *trained.predict(x)]

    one, split = (hpcai.run_threads(ranks, program)[0] for ranks in (1, 2))
    assert split == pytest.approx(one, abs=1e-4)


def test_a_rank_holds_its_share():
    model = nn.mlp((300,), 10, nn.softmax_cross_entropy(), (301, 302))
    part = with_split_linears(model, UNSPLIT._replace(parts=3))
    assert part.layout.size == pytest.approx(model.layout.size / 3, rel=0.01)


def test_a_model_without_a_wide_linear_layer_is_refused():
    with pytest.raises(UsageError, match="nn.linear with 2 or more outputs"):
        with_split_linears(nn.softmax((9,), 1, nn.mean_squared_error()), UNSPLIT._replace(parts=2))


def test_layers_that_a_program_has_changed_or_reads_keep_whole_rows():
    frozen = nn.linear("frozen", 4, 4)._replace(gradients=None)
    reader = centered()._replace(shares_cache_with="relu")
    layers = (frozen, nn.linear("a", 4, 4), nn.relu(), nn.linear("b", 4, 4), reader)
    model = nn.sequential("own", *layers, loss=nn.mean_squared_error())
    part = with_split_linears(model, UNSPLIT._replace(parts=2))
    assert [layer.kind for layer in part.layers] == ["linear", "joined", "relu", "joined", ""]
