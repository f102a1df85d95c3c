"""A llama trains alike on any mesh, resumes, and generates from its cache what training computes."""

import json

import numpy as np
import pytest

from hpcai import fit, ops, run_threads
from hpcai.checkpoint import weights
from hpcai.common import arena
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import models
from hpcai.nn.llama_model import LlamaShape, describe, llama
from hpcai.nn.rotary import rotary
from hpcai.ops.reference import gated as reference
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from tests.support.nn.llama import EVERYTHING
from tests.support.serve.trained import text

SIZES = {
    "layers": 2,
    "width": 12,
    "heads": 6,
    "kv_heads": 3,
    "head_width": 4,
    "hidden_width": 7,
    "context": 8,
}
RUN = SIZES | {
    "architecture": json.dumps(EVERYTHING),
    "batch": 8,
    "steps": 4,
    "dtype": "f64",
    "clip_norm": 0.1,
    "dropout": 0.1,
}


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, EVERYTHING | {"gelu": True, "score_cap": 0.5}])
def test_gradients_are_differences_of_the_loss(settings):
    model = llama(LlamaShape(**SIZES, tokens=11, architecture=json.dumps(settings)))
    rng = np.random.default_rng(0)
    flat = 0.4 * rng.standard_normal(model.layout.size)
    (x, target) = rng.integers(0, 11, (2, 2, 8))

    def loss(flat, grads=None):
        params = models.per_layer(model, flat)
        caches = models.caches(model)
        y = models.forward(model, params, caches, x)
        total, _ = model.loss.evaluate(dy := np.empty_like(y), y, target, 1.0)
        if grads is not None:
            models.backward(model, params, models.per_layer(model, grads), caches, dy)
        return total

    loss(flat, grads := np.zeros_like(flat))
    for name, shape in ((slot.name, slot.shape) for slot in model.layout.slots):
        arena.views(step := np.zeros_like(flat), model.layout)[name][...] = (
            1e-6 * rng.standard_normal(shape)
        )
        assert (loss(flat + step) - loss(flat - step)) / 2 == pytest.approx(
            grads @ step, rel=1e-4, abs=1e-12
        ), name


def trained(folder, data, ranks=1, **options):
    run_threads(ranks, lambda comm: fit("llama", data, comm, run_dir=str(folder), **RUN | options))
    return np.concatenate([x.reshape(-1) for x in weights.read(str(folder)).arrays.values()])


@pytest.mark.slow
@pytest.mark.parametrize(
    "ranks, options",
    [
        (2, {"mesh": "tp=2", "tied": True}),
        (2, {"mesh": "tp=2", "optimizer": "muon"}),
        (2, {"mesh": "pp=2", "micro_batches": 2, "tied": True}),
        (2, {"mesh": "pp=2", "micro_batches": 2, "pipeline_schedule": "zb-h1"}),
        (4, {"mesh": "dp=2,tp=2", "zero": 3, "recompute": True}),
    ],
)
def test_any_mesh_trains_the_parameters_of_one_rank(tmp_path, ranks, options):
    data = text(tmp_path)
    same = {name: options[name] for name in options.keys() & {"tied", "optimizer"}}
    tolerance = 1e-5 if "optimizer" in options else 1e-9
    assert (
        np.abs(
            trained(tmp_path / "many", data, ranks, **options)
            - trained(tmp_path / "one", data, **same)
        ).max()
        < tolerance
    )


@pytest.mark.slow
def test_a_run_resumes_on_another_mesh_but_not_with_another_architecture(tmp_path):
    data = text(tmp_path)
    trained(tmp_path / "cut", data, 2, mesh="tp=2", steps=2)
    with pytest.raises(CheckpointError, match="was made with --architecture"):
        trained(
            tmp_path / "cut",
            data,
            resume="auto",
            architecture=json.dumps(EVERYTHING | {"window": 4}),
        )
    resumed = trained(tmp_path / "cut", data, 2, zero=1, resume="auto")
    assert np.abs(resumed - trained(tmp_path / "whole", data)).max() < 1e-9


@pytest.mark.slow
def test_compressed_gradients_train_nearly_alike(tmp_path):
    data = text(tmp_path)
    options = {"mesh": "dp=2,tp=2", "dtype": "f32", "optimizer": "sgd", "compress_smallest": 1}
    exact, rounded = (
        trained(tmp_path / codec, data, 4, **options, compress=codec) for codec in ("none", "bf16")
    )
    assert 0 < np.abs(exact - rounded).max() < 1e-3


@pytest.mark.slow
def test_the_cache_gives_the_scores_of_training_and_the_same_bits_in_any_batch(tmp_path):
    trained(tmp_path, text(tmp_path), dtype="f32", context=40, lr=0.1)
    restored = restore(str(tmp_path))
    prompts = [tuple(range(97, 97 + n)) for n in (1, 17, 22)]

    def answers(slots, max_num_batched_tokens):
        engine = Engine(
            restored, slots=slots, cache_tokens=200, max_num_batched_tokens=max_num_batched_tokens
        )
        outputs = []
        for i, prompt in enumerate(prompts):
            engine.submit(i, GenerationRequest(prompt, 41 - len(prompt)))
        while engine.busy:
            outputs += engine.step()
        return [
            [(output.token, output.logprob) for output in outputs if output.id == i]
            for i in range(3)
        ]

    together = answers(3, 64)
    assert together == answers(1, 5)
    for prompt, answer in zip(prompts, together, strict=True):
        tokens, logprobs = zip(*answer, strict=True)
        y = scores(restored, np.array([prompt + tokens[:-1]]))[len(prompt) - 1 :]
        assert np.abs(y.max(1) - np.log(np.exp(y).sum(1)) - logprobs).max() < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("flag", [False, True])
def test_operations_agree_with_their_references(flag):
    def normal(*shape):
        return 3 * np.random.default_rng(shape).standard_normal(shape).astype(np.float32)

    angles = normal(3, 2), normal(3, 2) + 1, 0.5
    for name, shape, arguments in [
        ("gate_into", (5, 19), (5 * normal(5, 38), flag)),
        ("gate_backward_into", (5, 38), (normal(5, 19), normal(5, 38), flag)),
        ("rotary_into", (6, 108), (normal(6, 2, 5, 6), *angles)),
        ("rotary_backward_into", (6, 2, 5, 6), (normal(6, 108), *angles)),
    ]:
        actual, expected = (
            getattr(module, name)(np.empty(shape, np.float32), *arguments)
            for module in (ops, reference)
        )
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-4, err_msg=name)


@pytest.mark.parametrize(
    "change, parts, words",
    [
        ({"kv_heads": 4}, 1, "--kv-heads that divide --heads 6"),
        ({}, 4, "at most tp=3"),
        ({}, 3, "--context 8 is not divisible by tp=3; take 9"),
        ({"head_width": 5}, 1, "must form pairs"),
        ({"architecture": "window=3"}, 1, "expected a JSON object"),
        ({"architecture": '{"windows": 3}'}, 1, "got 'windows'"),
        ({"architecture": '{"window": 2.5}'}, 1, "window to be an integer"),
        ({"architecture": '{"epsilon": NaN}'}, 1, "epsilon to be a number from 0"),
        ({"architecture": '{"biases": ["q"]}'}, 1, "got 'q'"),
        ({"architecture": '{"rope": {"rope_type": "mrope"}}'}, 1, "got 'mrope'"),
        ({"architecture": '{"rope": {"rope_type": "linear"}}'}, 1, "'factor' is missing"),
        ({"architecture": '{"rope": {"rope_theta": -1}}'}, 1, "rotary positions"),
    ],
)
def test_an_invalid_shape_is_refused_by_name(change, parts, words):
    with pytest.raises(UsageError, match=words):
        describe(LlamaShape(**SIZES | change)).check(parts)


def test_rotary_settings_whose_angles_are_not_finite_are_refused():
    with pytest.raises(UsageError, match="angles that are not finite"):
        rotary({"rope_type": "linear", "factor": float("nan")}, 4)
