"""On a mesh an option trains the model of one rank, or is refused by name."""

import re

import numpy as np
import pytest

import hpcai
from hpcai import nn, optim

pytestmark = pytest.mark.usefixtures("clean_environment")


def trained(folder, ranks, **options):
    options |= {"hidden": (16, 12, 8), "steps": 8, "lr": 0.02, "dtype": "f64", "run_dir": folder}
    runs = hpcai.run_threads(ranks, lambda comm: hpcai.fit("mlp", "digits", comm, **options))
    return runs[0].parameters


def assert_same(tmp_path, split, **options):
    expected = trained(tmp_path / "alone", 1, **options)
    for name, array in trained(tmp_path / "split", 2, **options, **split).items():
        np.testing.assert_allclose(array, expected[name], atol=1e-10, err_msg=name)


def test_lora_adapts_pairs_of_split_linears(tmp_path):
    trained(tmp_path / "base", 1)
    assert_same(tmp_path, {"mesh": "tp=2"}, weights=str(tmp_path / "base"), lora_rank=2)


def test_lora_adapts_a_linear_whose_outputs_ranks_join(tmp_path):
    def fit(name, ranks, **options):
        options |= {"steps": 8, "dtype": "f64", "run_dir": tmp_path / name, "mesh": f"tp={ranks}"}
        runs = hpcai.run_threads(
            ranks, lambda comm: hpcai.fit("softmax", "digits", comm, **options)
        )
        return runs[0].parameters["linear1.weight"]

    base = fit("base", 1)
    alone, split = (fit(f"{n}", n, weights=str(tmp_path / "base"), lora_rank=2) for n in (1, 3))
    np.testing.assert_allclose(split, alone, atol=1e-10)
    assert np.abs(alone - base).max() > 1e-4


def normalized(model):
    def update(params, grads, state, step, lr, scale):
        params -= lr * grads / np.linalg.norm(grads)

    return optim.Optimizer("normalized", lambda params: {}, update)


@pytest.mark.parametrize("split", [{"mesh": "tp=2"}, {"zero": 1}], ids=str)
@pytest.mark.parametrize(
    "optimizer", [lambda model: optim.lamb(model.layout), normalized, normalized(None)]
)
def test_an_optimizer_with_norms_is_refused(tmp_path, optimizer, split):
    with pytest.raises(hpcai.UsageError, match="does not work with --(mesh tp=2|zero 1), which"):
        trained(tmp_path, 2, optimizer=optimizer, **split)


def test_a_pipeline_takes_norms_of_arrays_but_not_of_a_stage(tmp_path):
    assert_same(tmp_path, {"mesh": "pp=2"}, optimizer=lambda model: optim.lamb(model.layout))
    with pytest.raises(hpcai.UsageError, match="does not work with --mesh pp=2, which"):
        trained(tmp_path / "stage", 2, optimizer=normalized, mesh="pp=2")


def all_reducing(comm, has_local_norm=False):
    """Return gradient descent that is normalized by the norm of the gradient on all ranks."""

    def optimizer(model):
        counted = np.ones(model.layout.size, np.bool_)
        arrays = nn.models.parameters(model).values()
        if any(array.full_shape for array in arrays):
            for slot, array in zip(model.layout.slots, arrays, strict=True):
                counted[slot.start : slot.stop] = bool(array.full_shape) or comm.rank == 0

        def update(params, grads, state, step, lr, scale):
            squares = np.array([np.sum(grads**2, where=counted[: len(grads)])])
            comm.allreduce(squares)
            trust = np.linalg.norm(params) if has_local_norm else 1
            params -= lr * trust * grads / np.sqrt(squares)

        return optim.Optimizer("normalized", lambda params: {}, update)

    return optimizer


def trained_with(optimizer_of, folder, ranks, **options):
    def fit(comm):
        options_of_rank = {"hidden": (16, 13, 8), "steps": 8, "lr": 0.02, "dtype": "f64"} | options
        return hpcai.fit(
            "mlp", "digits", comm, optimizer=optimizer_of(comm), run_dir=folder, **options_of_rank
        )

    return hpcai.run_threads(ranks, fit)[0].parameters


@pytest.mark.parametrize(
    "ranks, split",
    [(2, {"zero": 1}), (3, {"zero": 3}), (3, {"mesh": "tp=3"}), (2, {"mesh": "pp=2"})],
    ids=str,
)
def test_an_optimizer_that_all_reduces_its_norm_trains_and_resumes(tmp_path, ranks, split):
    expected = trained_with(all_reducing, tmp_path / "alone", 1, lr_schedule="constant")
    options = {"lr_schedule": "constant", "resume": "auto", **split}
    trained_with(all_reducing, tmp_path / "split", ranks, steps=4, **options)
    for name, array in trained_with(all_reducing, tmp_path / "split", ranks, **options).items():
        np.testing.assert_allclose(array, expected[name], atol=1e-10, err_msg=name)


@pytest.mark.parametrize("split", [{"mesh": "tp=2"}, {"zero": 1}], ids=str)
def test_a_local_norm_beside_an_all_reduced_one_is_refused(tmp_path, split):
    with pytest.raises(hpcai.UsageError, match="a norm that it does not all-reduce"):
        trained_with(lambda comm: all_reducing(comm, has_local_norm=True), tmp_path, 2, **split)


@pytest.mark.parametrize("zero", [1, 2])
def test_a_norm_of_each_bucket_is_refused_with_the_cure(tmp_path, zero):
    with pytest.raises(hpcai.UsageError) as refusal:
        trained_with(all_reducing, tmp_path / "buckets", 2, zero=zero, bucket_bytes=2048)
    (size,) = re.findall(r"single bucket, pass --bucket-bytes (\d+)", str(refusal.value))
    cured = trained_with(all_reducing, tmp_path / "cured", 2, zero=zero, bucket_bytes=int(size))
    for name, array in trained_with(all_reducing, tmp_path / "alone", 1).items():
        np.testing.assert_allclose(cured[name], array, atol=1e-10, err_msg=name)


def test_under_tp_only_the_norms_of_split_arrays_need_an_all_reduce(tmp_path):
    def layerwise(comm):
        def optimizer(model):
            def update(params, grads, state, step, lr, scale):
                arrays = nn.models.parameters(model).values()
                for slot, array in zip(model.layout.slots, arrays, strict=True):
                    part = slice(slot.start, slot.stop)
                    squares = np.array([grads[part] @ grads[part]])
                    if array.full_shape:
                        comm.allreduce(squares)
                    params[part] -= lr * grads[part] / np.sqrt(squares)

            return optim.Optimizer("layerwise", lambda params: {}, update)

        return optimizer

    expected = trained_with(layerwise, tmp_path / "alone", 1)
    for name, array in trained_with(layerwise, tmp_path / "split", 3, mesh="tp=3").items():
        np.testing.assert_allclose(array, expected[name], atol=1e-10, err_msg=name)


def test_an_elementwise_optimizer_may_know_the_layout(tmp_path):
    def decaying_matrices(model):
        decay = np.zeros(model.layout.size)
        for slot in model.layout.slots:
            decay[slot.start : slot.stop] = len(slot.shape) == 2

        def update(params, grads, state, step, lr, scale):
            params -= lr * (grads + decay * params)

        return optim.Optimizer("decaying", lambda params: {}, update)

    assert_same(tmp_path, {"mesh": "tp=2"}, optimizer=decaying_matrices)


def test_an_optimizer_that_counts_its_calls_is_not_tried(tmp_path):
    steps = []
    counting = optim.Optimizer("counting", lambda params: {}, lambda *args: steps.append(args[3]))
    trained(tmp_path, 2, optimizer=lambda model: counting, mesh="tp=2")
    assert sorted(steps) == sorted([*range(8)] * 2)


def gated():
    """A gate that a later layer applies, from the cache; both have unusual but valid shapes."""

    def keep(params, cache, x):
        cache["gate"] = params["gate"]
        return x

    def gradients(params, grads, cache, dy):
        grads["gate"] = cache["dgate"]

    def apply(params, cache, x):
        cache["x"] = x
        return x * cache["gate"] + params["shift"]

    def shift_gradients(params, grads, cache, dy):
        grads["shift"] = dy.sum(0, keepdims=True)

    def backward(params, cache, dy):
        cache["dgate"] = (dy * cache["x"]).sum(0)
        return dy * cache["gate"]

    gate = {"gate": nn.Parameter((10,), np.linspace(0.5, 1.5, 10), "constant")}
    shift = {"shift": nn.Parameter((10,), np.ones((1, 10)), "constant")}
    return nn.sequential(
        "gated",
        nn.flatten((8, 8)),
        nn.Layer("keep", gate, keep, lambda params, cache, dy: dy, gradients),
        nn.linear("linear", 64, 10),
        nn.Layer("apply", shift, apply, backward, shift_gradients, shares_cache_with="keep"),
        loss=nn.softmax_cross_entropy(),
    )


@pytest.mark.parametrize("options", [{"zero": 3}, {"dtype": "bf16"}, {"micro_batches": 2}], ids=str)
def test_parameters_in_a_shared_cache_outlive_their_unit(tmp_path, monkeypatch, options):
    monkeypatch.setattr("hpcai.parallel.zero.UNIT_BYTES", 1)

    def loss(folder, **more):
        more |= {"steps": 10, "lr": 0.02, "run_dir": tmp_path / folder}
        runs = hpcai.run_threads(2, lambda comm: hpcai.fit(gated, "digits", comm, **more))
        return runs[0].summary["test_loss"]

    assert loss("changed", **options) == pytest.approx(loss("plain"), rel=2e-3)
