"""Texts take pages as they grow.

A full cache pauses the youngest texts, changes no output, and starves nobody.
"""

import json

import numpy as np
import pytest

from bench.tools import random_gpt
from hpcai.ops.packed import PAGE
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.grammar import JsonGrammars
from hpcai.tools.inference.sampling import SamplingParams
from hpcai.tools.inference.scheduler import Scheduler, Sequence
from tests.support.inference.engine import CONTEXT
from tests.support.inference.speed_options import MODELS
from tests.support.serve import trained

MAX_STEPS = 5000
SCHEMA = json.dumps({"type": "array", "items": {"enum": ["ash", "elm"]}, "minItems": 4})


@pytest.fixture
def preempted(monkeypatch):
    """The sequences that were preempted, on all ranks."""
    sequences = []
    restarted = Sequence.restarted

    def recording(sequence):
        sequences.append(sequence)
        return restarted(sequence)

    monkeypatch.setattr(Sequence, "restarted", recording)
    return sequences


def mixed_requests(rng, schema):
    """Long requests: greedy, sampled in pairs with one prompt, with stop tokens, the likeliest
    tokens, and a schema.
    """
    requests = []
    for i in range(5):
        prompt = tuple(rng.integers(0, 4, rng.integers(1, 20)).tolist())
        greedy = GenerationRequest(prompt, CONTEXT + 1 - len(prompt), top_logprobs=i % 3)
        sampled = greedy._replace(temperature=1.5, top_p=0.9, seed=i, json_schema=schema)
        stops = tuple((token,) for token in range(200, 204))
        requests += [greedy, sampled, sampled._replace(seed=i + 1, stop=stops)]
    return requests


def outputs_of(engine, requests, cancelled=None):
    """Submit a request before each step, and return the outputs of each.

    canceled: the id to cancel before some steps.
    """
    engine.grammars = JsonGrammars(bytes_tokenizer(), engine.vocabulary, [10])
    for branch in engine._runner.branches:
        if branch.keys is not None:  # whatever a page held before must not matter
            branch.keys[...] = branch.values[...] = np.nan
    outputs = [[] for _ in requests]
    for step in range(MAX_STEPS):
        if step < len(requests):
            engine.submit(step, requests[step])
        if cancelled and step in cancelled:
            engine.cancel(cancelled[step])
        for output in engine.step():
            outputs[output.id].append(output)
        if step >= len(requests) and not engine.busy:
            break
    assert not engine.busy
    assert engine.used == 0
    return outputs


@pytest.mark.parametrize(
    ("model", "axes", "options", "schema"),
    [
        ("gpt", "", {"speculate": 8}, ""),
        ("gpt", "tp=2,pp=2", {}, ""),
        ("gpt", "pp=3", {"speculate": 3}, ""),
        ("gpt", "pp=2", {}, SCHEMA),
        ("all settings", "", {"quantize": "int8"}, ""),
    ],
    ids=["guesses", "tp and pp", "guesses and pp", "json", "int8"],
)
def test_a_preempted_request_has_the_outputs_of_an_undisturbed_one(
    model, axes, options, schema, preempted
):
    if schema:
        pytest.importorskip("llguidance")
    requests = mixed_requests(np.random.default_rng(len(axes)), schema)
    cancelled = {25: 4, 40: 2, 70: 7}

    def program(mesh, cache_tokens, cancelled=None):
        engine = Engine(
            MODELS[model](mesh),
            slots=15,
            cache_tokens=cache_tokens,
            max_num_batched_tokens=15,
            **options,
        )
        return outputs_of(engine, requests, cancelled)

    expected = trained.on_mesh(axes, lambda mesh: program(mesh, 15 * CONTEXT))[0]
    assert not preempted
    actual, *others = trained.on_mesh(axes, lambda mesh: program(mesh, 7 * PAGE, cancelled))
    assert any(
        sequence.num_generated and bool(sequence.matcher) == bool(schema) for sequence in preempted
    )
    assert all(other == actual for other in others)
    for id, outputs in enumerate(actual):
        assert outputs == (
            expected[id][: len(outputs)] if id in cancelled.values() else expected[id]
        )


def test_a_text_without_a_limit_leaves_room_for_others():
    engine = Engine(random_gpt.restored(), cache_tokens=0)
    engine.submit(0, GenerationRequest((1,), CONTEXT))
    engine.step()
    assert (engine.used, engine.free) == (1, 2)
    engine.submit(1, GenerationRequest((2,), 1))
    assert [(output.id, output.ended) for output in engine.step()] == [(0, ""), (1, "length")]


def test_a_page_stays_free_for_each_text_that_can_grow():
    for most, running in ((PAGE, 3), (PAGE + 1, 2)):
        engine = Engine(random_gpt.restored(), cache_tokens=0)
        for id in range(4):
            engine.submit(id, GenerationRequest((1,), most))
        assert len(engine.step()) == running


def check_pages(scheduler, pages):
    """Each page has one owner, and the sequences are in the order of their arrival."""
    running = scheduler.running.values()
    assert sorted(
        scheduler.free_pages + [page for sequence in running for page in sequence.pages]
    ) == [*range(pages)]
    for sequence in running:
        assert (
            scheduler.block_tables[sequence.slot, : len(sequence.pages)].tolist() == sequence.pages
        )
        assert sequence.capacity - 2 * PAGE < len(sequence.tokens) <= sequence.capacity
    ids = [sequence.id for sequence in (*running, *scheduler.waiting)]
    assert ids == sorted(ids)


def test_the_oldest_text_always_advances_however_many_arrive(preempted):
    for seed in range(20):
        rng = np.random.default_rng(seed)
        pages, slots, groups = rng.integers([4, 3, 1], [10, 9, 4]).tolist()
        scheduler = Scheduler(slots, pages, 4, slots + 8, groups, max_draft_tokens=seed % 2 * PAGE)
        progress = []
        for step in range(300):
            length = int(rng.integers(1, 2 * PAGE))
            most = int(rng.integers(1, 4 * PAGE + 2 - length))
            if len(scheduler.waiting) < 5:
                scheduler.waiting.append(Sequence(step, [0] * length, most, SamplingParams(), ()))
            batch = scheduler.schedule()
            check_pages(scheduler, pages)
            capacities = {
                sequence.slot: sequence.capacity for sequence in scheduler.running.values()
            }
            assert all(
                position < capacities[slot]
                for slot, position in zip(batch.rows.slots, batch.rows.positions, strict=True)
            )
            oldest = next(iter(scheduler.running.values()))
            progress.append((oldest.id, oldest.num_computed))
            for sequence in dict.fromkeys(batch.sequences):
                if sequence.append(0):
                    scheduler.remove(sequence.id)
        assert progress == sorted(progress)
        assert all(
            earlier < later
            for earlier, later in zip(progress, progress[2 * groups :], strict=False)
        )
    assert len(preempted) > 20
