"""Each field of a completion request reaches the engine, also if it is 0, null or left out, for
each prompt and each text.
"""

import json

import pytest

from hpcai.data.language.text import BYTES

completions, loading, texts = (
    pytest.importorskip(f"hpcai.tools.serve.{name}", exc_type=ImportError)
    for name in ("completions", "loading", "texts")
)

LANGUAGE = texts.LanguageModel("elm", "1", BYTES, 30, loading._engine_request)
MORE = {"model": "elm", "prompt": "abc", "seed": 7}


def tokenize(**fields):
    return texts.tokenize(LANGUAGE, completions.parse_request(json.dumps(MORE | fields).encode()))


def engine_request(**fields):
    (request,) = tokenize(**fields).requests
    return request


def test_fields_are_left_out_as_openai_documents():
    request = engine_request()
    assert (
        request.prompt,
        request.max_tokens,
        request.temperature,
        request.top_k,
        request.top_p,
    ) == (
        tuple(b"abc"),
        16,
        1.0,
        0,
        1.0,
    )
    assert (request.seed, request.stop, request.ignore_eos) == (7, (), False)


@pytest.mark.parametrize(
    ("fields", "name", "value"),
    [
        ({"temperature": 0}, "temperature", 0.0),
        ({"temperature": None}, "temperature", 1.0),
        ({"temperature": 1.75}, "temperature", 1.75),
        ({"top_p": None}, "top_p", 1.0),
        ({"top_p": 0.25}, "top_p", 0.25),
        ({"top_k": -1}, "top_k", 0),
        ({"top_k": 5}, "top_k", 5),
        ({"seed": 0}, "seed", 0),
        ({"max_tokens": 1}, "max_tokens", 1),
        (
            {"max_tokens": None},
            "max_tokens",
            28,
        ),  # all of the context, and one that is not read again
        ({"ignore_eos": True}, "ignore_eos", True),
        ({"stop_token_ids": [0, 9]}, "stop", ((0,), (9,))),
    ],
    ids=str,
)
def test_a_field_has_its_value(fields, name, value):
    request = engine_request(**fields)
    assert getattr(request, name) == value
    assert request._replace(**{name: None}) == engine_request()._replace(**{name: None})


def test_each_prompt_has_its_own_texts_token_limit_and_seeds():
    tokenized = tokenize(prompt=["a", "bcdef"], n=3, max_tokens=None, seed=0, stop=["x", "y"])
    assert [
        (bytes(request.prompt), request.max_tokens, request.seed) for request in tokenized.requests
    ] == [
        *((b"a", 30, seed) for seed in range(3)),
        *((b"bcdef", 26, seed) for seed in range(3)),
    ]
    assert [bytes(prompt) for prompt in tokenized.prompts] == [b"a"] * 3 + [b"bcdef"] * 3
    assert (tokenized.prompt_tokens, [*tokenized.stops]) == (6, ["x", "y"])
    assert [request.seed for request in tokenize(n=2, seed=None).requests] != [
        request.seed for request in tokenize(n=2, seed=None).requests
    ]


def test_pieces_of_a_text_are_all_in_the_answer():
    pieces = [
        completions.CompletionChunk(1, "ab", ["a", "b"], [-1.0, -2.0], [0, 1]),
        completions.CompletionChunk(1, "c", ["c"], [-3.0], [2], ended="length"),
    ]
    expected = completions.CompletionChunk(
        1, "abc", ["a", "b", "c"], [-1.0, -2.0, -3.0], [0, 1, 2], "length"
    )
    assert completions.join_chunks(pieces) == expected
