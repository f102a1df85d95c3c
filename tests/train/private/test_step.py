"""The noisy mean on any mesh: the clipped sum of plain numpy, and noise of the stated deviation
exactly once.
"""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.data import sources
from hpcai.data.dataset import Dataset, take
from hpcai.nn import models
from hpcai.train.optional.private import step
from hpcai.train.optional.private.step import Mechanism
from hpcai.train.options import parser
from hpcai.train.state.arrays import full_layout
from tests.support.nn.per_sample import ALL_SETTINGS, clipped, one_by_one
from tests.support.train import planned
from tests.support.train.planned import new_replica

COMMON = {"private": "noise_multiplier=1,delta=1e-5", "dtype": "f64", "batch": 24}
GPT = {"data": "text:unread", "layers": 2, "width": 12, "heads": 2, "context": 6}
LLAMA = GPT | {
    "model": "llama",
    "width": 16,
    "heads": 4,
    "kv_heads": 2,
    "architecture": ALL_SETTINGS,
}
# on both sides of the vocabulary's middle
TEXT = np.random.default_rng(0).integers(120, 136, 400).astype(np.uint8)

MESHES = {
    "one rank": (1, {"hidden": (16, 8)}),
    "dp, micro-batches": (3, {"hidden": (16, 8), "micro_batches": 4, "bucket_bytes": 500}),
    "zero 1": (2, {"model": "cnn", "channels": (4,), "hidden_width": 8, "zero": 1}),
    "zero 2": (3, GPT | {"zero": 2, "tied": True, "micro_batches": 2, "bucket_bytes": 4000}),
    "zero 3": (2, GPT | {"zero": 3, "tied": True, "bucket_bytes": 4000}),
    "tp": (2, GPT | {"mesh": "tp=2", "tied": True}),
    "pp": (2, {"model": "resnet", "channels": (4, 8), "mesh": "pp=2", "micro_batches": 3}),
    "dp, tp, pp": (
        8,
        GPT | {"mesh": "dp=2,tp=2,pp=2", "micro_batches": 2, "norm": "rms", "zero": 1},
    ),
    "more positions, tp": (2, GPT | {"mesh": "tp=2", "architecture": '{"positions": 9}'}),
    "llama, zero 3": (
        2,
        LLAMA | {"zero": 3, "tied": True, "architecture": None, "micro_batches": 2},
    ),
    "llama, tp, pp": (4, LLAMA | {"mesh": "tp=2,pp=2", "micro_batches": 2}),
}


def prepared(values):
    options = parser.from_values(COMMON | values)
    no_labels = np.zeros(0, np.int64)
    text = Dataset("text", TEXT, no_labels, TEXT, no_labels, (6,), 256, context=6)
    return options, text if options.model in ("gpt", "llama") else sources.digits()


def noisy_mean(ranks, options, dataset, batch, mechanism):
    """Return the gradient in the whole model's layout, joined from all ranks.

    Copies of an element must be equal.
    """

    def pieces(comm):
        replica = new_replica(options, dataset, comm)
        step.noisy_mean_into(replica, dataset, batch, mechanism)
        flat = np.full(replica.model.layout.size, np.nan)
        for segment in replica.buffers.segments:
            flat[segment.flat] = replica.buffers.grads[segment.grads]
        return (
            flat,
            models.pieces(replica.model, replica.full_model),
            full_layout(replica.full_model),
        )

    results = threads.run(ranks, pieces)
    slots = {slot.name: slot for slot in results[0][2].slots}
    whole = np.zeros(results[0][2].size)
    for slot in slots.values():
        whole[slot.start : slot.stop] = np.nan
    for flat, boxes, _ in results:
        for name, shape, box, offset in boxes:
            view = whole[slots[name].start : slots[name].stop].reshape(shape)[
                tuple(slice(*ends) for ends in box)
            ]
            piece = flat[offset : offset + view.size].reshape(view.shape)
            assert ((view == piece) | np.isnan(view) | np.isnan(piece)).all()
            view[...] = np.where(np.isnan(piece), view, piece)
    return whole, slots.values()


@pytest.mark.slow
@pytest.mark.parametrize("samples", [11, 1])
@pytest.mark.parametrize("name", MESHES)
def test_the_clipped_sum_is_numpy_s_on_any_mesh(name, samples):
    ranks = MESHES[name][0]
    (options, dataset) = prepared(MESHES[name][1])
    model = planned.build_model(options, dataset)
    batch = np.arange(samples) * 3
    rows = one_by_one(
        model,
        models.initialize(model, 0, np.float64),
        *take(dataset, batch, np.empty((samples, 64))),
    )
    limit = 0.99 * np.median(np.linalg.norm(rows, axis=1))
    got, _ = noisy_mean(ranks, options, dataset, batch, Mechanism(0.1, 0.0, limit, 24))
    assert np.linalg.norm(got * 24 - clipped(rows, limit)) < 1e-12 * limit


@pytest.mark.slow
@pytest.mark.parametrize("name", MESHES)
def test_an_empty_batch_gives_each_element_its_noise_once(seeded, name):
    ranks = MESHES[name][0]
    (options, dataset) = prepared(MESHES[name][1])
    got, slots = noisy_mean(
        ranks, options, dataset, np.zeros(0, np.int64), Mechanism(0.1, 3.0, 2.0, 24)
    )
    noise = np.concatenate([got[slot.start : slot.stop] for slot in slots]) * 24 / 6
    assert len(np.unique(np.abs(noise))) == len(noise) == np.count_nonzero(got)
    assert noise.std() == pytest.approx(1, abs=3 / np.sqrt(len(noise)))


def test_the_seed_does_not_tell_the_masks_of_dropout():
    options, dataset = prepared(GPT | {"dropout": 0.5})
    first, second = (
        noisy_mean(1, options, dataset, np.arange(3), Mechanism(0.1, 0.0, 1.0, 24))[0]
        for _ in range(2)
    )
    assert not np.allclose(first, second)
