"""The token law: a text is the same in any company, in any order, in any pieces and on any mesh;
and it is the model's.

HPCAI_PROMPTS=10000 tries so many prompts, not a hundred.
"""

import os

import numpy as np
import pytest

from bench.tools import random_gpt
from hpcai.errors import UsageError
from hpcai.nn.gpt_model import Shape
from hpcai.tools.inference.engine import Engine, GenerationRequest
from tests.support.inference.engine import CONTEXT, answers, requests, scores
from tests.support.serve import trained

PROMPTS = int(os.environ.get("HPCAI_PROMPTS", "100"))


def alone(batch):
    """The answers of a model that computes each request by itself, its prompt in one pass."""
    engine = Engine(random_gpt.restored(), slots=1, max_num_batched_tokens=CONTEXT)
    return answers(engine, batch)


@pytest.fixture(scope="module")
def known():
    batch = requests(PROMPTS)
    return batch, alone(batch)


@pytest.mark.parametrize(
    "slots, max_num_batched_tokens, at_once",
    [(64, 256, None), (7, 7, None), (16, 20, 1), (3, 1000, 2)],
)
def test_an_output_has_the_same_bits_in_any_batch_order_and_chunking(
    known, slots, max_num_batched_tokens, at_once
):
    batch, expected = known
    order = np.random.default_rng(slots).permutation(len(batch)).tolist()
    engine = Engine(
        random_gpt.restored(),
        slots=slots,
        max_num_batched_tokens=max_num_batched_tokens,
        cache_tokens=slots * CONTEXT // 2,
    )
    assert answers(engine, batch, order, at_once) == expected


@pytest.mark.parametrize("mesh", ["tp=2", "pp=2", "tp=2,pp=2", "tp=4", "pp=3"])
def test_any_mesh_gives_the_text_of_one_rank(known, mesh):
    batch, expected = known
    whole = random_gpt.restored()
    by_rank = trained.on_mesh(
        mesh, lambda mesh: answers(Engine(random_gpt.restored(mesh), slots=9), batch)
    )
    assert all(outputs == by_rank[0] for outputs in by_rank)
    for request, actual, theirs in zip(batch, by_rank[0], expected, strict=True):
        differs = next(
            (
                i
                for i, (step, other) in enumerate(zip(actual, theirs, strict=True))
                if step[0] != other[0]
            ),
            len(theirs),
        )
        same = [[logprob for _, logprob in steps[:differs]] for steps in (actual, theirs)]
        np.testing.assert_allclose(*same, rtol=0, atol=1e-4)
        if differs < len(theirs):
            text = [*request.prompt, *(token for token, _ in theirs[:differs])]
            assert gap(whole, text, request) < 1e-4


@pytest.mark.parametrize("mesh", ["tp=3", "tp=2,pp=2"])
def test_batching_changes_no_bit_on_a_mesh_either(known, mesh):
    batch = known[0][:40]
    shape = random_gpt.SHAPE._replace(width=48, heads=6, tokens=258)

    def program(mesh, *settings):
        slots, max_num_batched_tokens, order = settings
        return answers(
            Engine(
                random_gpt.restored(mesh, shape),
                slots=slots,
                max_num_batched_tokens=max_num_batched_tokens,
            ),
            batch,
            order,
        )

    by_mesh = [
        trained.on_mesh(mesh, lambda mesh, settings=settings: program(mesh, *settings))
        for settings in ((40, 999, None), (5, 5, range(39, -1, -1)))
    ]
    assert by_mesh[0] == by_mesh[1]


def gap(restored, tokens, request):
    """How much better the best token is than the next, where the race's times are part of the
    score.
    """
    best = scores(restored, tokens)[-1].astype(np.float64)
    if request.temperature:
        times = np.random.Generator(
            np.random.Philox(key=np.array([request.seed, len(tokens)], np.uint64))
        )
        best = best / request.temperature - np.log(times.standard_exponential(256))
    first, second = np.sort(best)[[-1, -2]]
    return first - second


@pytest.mark.parametrize(
    "shape",
    [{}, {"norm": "rms", "tied": True}, {"width": 40, "heads": 2, "layers": 3, "gelu": "tanh"}],
)
def test_each_length_of_the_context_gives_the_scores_of_training(shape):
    restored = random_gpt.restored(shape=random_gpt.SHAPE._replace(**shape))
    engine = Engine(restored, slots=2)
    tokens = np.random.default_rng(1).integers(0, 256, CONTEXT).tolist()
    expected = scores(restored, tokens).astype(np.float64)
    expected -= np.log(np.exp(expected).sum(1, keepdims=True))
    for length in range(1, CONTEXT + 1):
        engine.submit(length, GenerationRequest(tuple(tokens[:length]), 1))
        (output,) = engine.step()
        assert output.logprob == pytest.approx(expected[length - 1].max(), abs=1e-5)
        assert expected[length - 1][output.token] == pytest.approx(
            expected[length - 1].max(), abs=1e-5
        )


def test_a_long_answer_is_that_of_computing_all_anew_for_each_token():
    restored = random_gpt.restored()
    text = [1]
    outputs = answers(Engine(restored), [GenerationRequest((1,), CONTEXT)])[0]
    assert len(outputs) == CONTEXT
    for token, _ in outputs:
        assert token == scores(restored, text)[-1].argmax()
        text.append(token)


def test_a_text_ends_with_a_stop_sequence_of_its_own_tokens():
    engine = Engine(random_gpt.restored())
    prompt = (5, 6, 7)
    whole = [token for token, _ in answers(engine, [GenerationRequest(prompt, 12)])[0]]
    end = tuple(whole[3:5])
    first = next(i for i in range(12) if tuple(whole[i : i + 2]) == end) + 2
    engine.submit(0, GenerationRequest(prompt, 12, stop=((300,), end)))
    outputs = []
    while engine.busy:
        outputs += engine.step()
    assert [output.token for output in outputs] == whole[:first]
    assert [output.ended for output in outputs] == [""] * (first - 1) + ["stop"]
    assert (
        len(
            answers(
                engine, [GenerationRequest((*prompt, whole[0]), 3, stop=((whole[0], whole[1]),))]
            )[0]
        )
        == 3
    )  # half of it was asked


@pytest.mark.parametrize("mesh", ["", "pp=2"])
def test_cancelled_requests_free_their_pages_at_once_and_change_nothing(known, mesh):
    batch = known[0][:30]
    expected = known[1][:30]

    def program(mesh):
        engine = Engine(random_gpt.restored(mesh), slots=8, max_num_batched_tokens=16)
        generated = [[] for _ in batch]
        for i, request in enumerate(batch):
            engine.submit(i, request)
        for i in range(1000, 1100):
            engine.submit(i, GenerationRequest((1, 2, 3), 40))
            for output in engine.step():
                if output.id < 1000:
                    generated[output.id].append(output.token)
            used = engine.used
            engine.cancel(i - 2)
            assert engine.used <= used
        engine.cancel(1099)
        engine.cancel(1098)
        engine.cancel(12345)
        while engine.busy:
            for output in engine.step():
                generated[output.id].append(output.token)
        return generated, engine.used

    generated, used = trained.on_mesh(mesh, program)[0]
    assert used == 0
    assert generated == [[token for token, _ in steps] for steps in expected]


@pytest.mark.parametrize(
    "invalid, words",
    [
        (GenerationRequest((), 1), "prompt is empty"),
        (GenerationRequest((1, 256), 1), "token 256; expected tokens from 0 to 255"),
        (GenerationRequest((-1,), 1), "token -1"),
        (GenerationRequest((1,), 0), "at least 1 new token, got 0"),
        (
            GenerationRequest((1,) * 40, 10),
            "40 tokens and 10 new ones do not fit the model's context of 48",
        ),
        (GenerationRequest((1,), 1, temperature=-1.0), "temperature is -1"),
        (GenerationRequest((1,), 1, temperature=float("nan")), "temperature is nan"),
        (GenerationRequest((1,), 1, top_k=-1), "top_k is -1"),
        (GenerationRequest((1,), 1, top_p=-0.5), "top_p is -0.5"),
        (GenerationRequest((1,), 1, seed=-1), "a seed is an integer"),
        (GenerationRequest((1,), 1, stop=((),)), "stop sequence is empty"),
    ],
)
def test_an_invalid_request_is_refused_with_its_field(invalid, words):
    engine = Engine(random_gpt.restored())
    with pytest.raises(UsageError, match=words):
        engine.submit(0, invalid)
    assert not engine.busy


def test_a_request_has_an_id_of_its_own():
    engine = Engine(random_gpt.restored(), slots=1)
    engine.submit(1, GenerationRequest((1,), 2))
    for _ in range(2):
        with pytest.raises(UsageError, match="request 1 is under way"):
            engine.submit(1, GenerationRequest((1,), 2))
        engine.step()


def test_top_p_0_takes_the_likeliest_token():
    greedy = GenerationRequest((1, 2, 3), 20)
    expected, actual = alone([greedy, greedy._replace(temperature=2.0, top_p=0.0)])
    assert actual == expected


def test_an_output_has_the_token_and_the_likeliest_ones():
    engine = Engine(random_gpt.restored(), slots=2)
    engine.submit(7, GenerationRequest((1, 2), 1, top_logprobs=1))
    [(id, token, ended, logprob, likeliest, _)] = engine.step()
    assert (id, ended, likeliest) == (7, "length", ((token, logprob),))


def test_other_models_are_refused():
    restored = random_gpt.restored()
    with pytest.raises(UsageError, match="random has the model mlp; text comes from a gpt"):
        Engine(restored._replace(identity={"model": "mlp", "dtype": "f32"}))
    assert Shape().tokens == 256
