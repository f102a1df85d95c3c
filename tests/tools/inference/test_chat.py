"""Conversations, the likeliest tokens and JSON, without a server."""

import json
import os
import shutil
import sys
from types import SimpleNamespace

import jsonschema
import numpy as np
import pytest

import hpcai
from hpcai.data.language import chat, text
from hpcai.errors import UsageError
from hpcai.tools import generate
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.tools.inference.engine import Engine, GenerationRequest, TokenOutput
from hpcai.tools.inference.grammar import JsonGrammars
from hpcai.tools.inference.model import restore
from tests.support.serve import trained

pytest.importorskip("jinja2")

SCHEMA = {
    "type": "object",
    "properties": {
        "tree": {"enum": ["ash", "elm"]},
        "age": {"type": "integer", "minimum": 3, "maximum": 400},
    },
    "required": ["tree", "age"],
    "additionalProperties": False,
}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trained.chat_model(tmp_path_factory.mktemp("chat"))


def outputs(run, axes, requests):
    """The outputs of each request, which all ranks must agree on."""

    def program(mesh):
        engine = Engine(restore(run, mesh))
        by_request = [[] for _ in requests]
        engine.grammars = JsonGrammars(bytes_tokenizer(), 256, [10])
        for id, request in enumerate(requests):
            engine.submit(id, request)
        while engine.busy:
            for output in engine.step():
                by_request[output.id].append(output)
        return by_request

    first, *others = trained.on_mesh(axes, program)
    assert all(other == first for other in others)
    return first


def test_an_answer_continues_the_rendered_conversation_up_to_the_end_of_its_turn(run):
    lengths = []
    for seed in range(12):
        answer = "".join(
            hpcai.complete(run, [{"role": "user", "content": "hi"}], temperature=1, seed=seed)
        )
        assert answer == "".join(
            hpcai.complete(run, "u:hi\na:", temperature=1, seed=seed, stop="\n")
        )
        lengths.append(len(answer))
    assert min(lengths) < 60  # some did end


def test_an_answer_has_no_blank_before_its_first_word(run, tmp_path):
    tokenizers = pytest.importorskip("tokenizers")
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({f"\u2581w{i}": i for i in range(256)}, "\u2581w0")
    )
    words.decoder = tokenizers.decoders.Metaspace()  # as in Llama 2 and Mistral
    copy = shutil.copytree(run, tmp_path / "run")
    question = [{"role": "user", "content": "hi"}]
    words.save(str(copy / "tokenizer.json"))
    continued = "".join(hpcai.complete(copy, "u:hi\na:", max_tokens=3, temperature=1))
    assert " " + "".join(hpcai.complete(copy, question, max_tokens=3, temperature=1)) == continued
    assert continued.startswith(" w")
    serving = pytest.importorskip("hpcai.tools.serve.chat", exc_type=ImportError)
    model = serving.LanguageModel(
        "m",
        "1",
        text.read_tokenizer(copy / "tokenizer.json"),
        9,
        lambda *_: None,
        chat.find(str(copy)),
    )
    tokenized = serving.tokenize(model, serving.ChatRequest(model="m", messages=question))
    (detokenizer,) = serving.texts.submit(
        SimpleNamespace(submit=list), model, tokenized
    ).detokenizers
    chunks = [detokenizer.add(0, TokenOutput(0, token, "", 0.0, ((7, 0.0),))) for token in (5, 6)]
    assert [(chunk.text, chunk.likeliest[0][0][0]) for chunk in chunks] == [
        ("w5", "w7"),
        (" w6", " w7"),
    ]


def test_the_command_keeps_the_conversation(run, capsys, monkeypatch):
    monkeypatch.setattr(generate, "run_command", lambda program, work: work())
    read, write = os.pipe()
    os.write(write, "one\n\nzwö".encode())
    os.close(write)
    with open(read) as lines:
        monkeypatch.setattr(sys, "stdin", lines)
        generate.main([run, "--chat", "--system", "be", "--max-tokens", "5", "--temperature", "1"])
    first = "".join(hpcai.complete(run, "s:be\nu:one\na:", max_tokens=5, temperature=1))
    second = "".join(
        hpcai.complete(run, f"s:be\nu:one\na:{first}\nu:zwö\na:", max_tokens=5, temperature=1)
    )
    assert capsys.readouterr().out == f"{first}\n{second}\n"
    generate.main(
        [
            run,
            "--chat",
            "--system",
            "be",
            "--max-tokens",
            "5",
            "--temperature",
            "1",
            "--prompt",
            "one",
        ]
    )
    assert capsys.readouterr().out == f"{first}\n"
    with pytest.raises(UsageError, match="--system needs --chat"):
        generate.main([run, "--prompt", "a", "--system", "b"])


def test_a_model_without_a_template_does_not_chat(tmp_path):
    path, _ = trained.trained(tmp_path, "gpt", trained.text(tmp_path), **trained.GPT)
    with pytest.raises(UsageError, match="has no chat template"):
        hpcai.complete(path, [{"role": "user", "content": "hi"}])


@pytest.mark.parametrize("axes", ["", "tp=2", "pp=2"])
def test_the_likeliest_tokens_have_the_probabilities_with_which_they_are_drawn(run, axes):
    draws = [GenerationRequest((97,), 1, 1.0, top_k=5, seed=seed) for seed in range(40)]
    (listed, *_), (greedy, *_), *drawn = outputs(
        run,
        axes,
        [
            GenerationRequest((97,), 3, 1.0, top_logprobs=5),
            GenerationRequest((97,), 3, top_logprobs=1),
            *draws,
        ],
    )
    expected = sorted(
        {(output.token, output.logprob) for (output,) in drawn}, key=lambda pair: -pair[1]
    )
    np.testing.assert_allclose(listed.likeliest, expected, atol=1e-5)
    assert greedy.likeliest == ((greedy.token, greedy.logprob),)
    assert drawn[0][0].likeliest == ()


@pytest.mark.parametrize("axes", ["", "tp=2", "pp=2"])
def test_an_untrained_model_writes_json_of_the_schema(run, axes):
    pytest.importorskip("llguidance")
    free = GenerationRequest((97,), 20, 1.0)
    requests = [
        GenerationRequest(
            (97,), 60, seed % 3, seed=seed, stop=((10,),), json_schema=json.dumps(SCHEMA)
        )
        for seed in range(9)
    ]
    beside, *answers = outputs(run, axes, [free, *requests])
    objects = [json.loads(bytes(output.token for output in answer)) for answer in answers]
    for answer, value in zip(answers, objects, strict=True):
        jsonschema.validate(value, SCHEMA)
        assert answer[-1].ended == "stop"
        # the model's own probability, although no other token was allowed
        assert answer[0].logprob < -3
    assert len({value["age"] for value in objects}) > 2
    assert beside == outputs(run, axes, [free])[0]


@pytest.mark.parametrize(
    "schema",
    [{"type": "tree"}, {"$ref": "#/nowhere"}, {"type": "array", "uniqueItems": True}, False],
)
def test_a_schema_that_cannot_be_followed_is_refused(schema):
    pytest.importorskip("llguidance")
    with pytest.raises(UsageError, match="cannot be followed"):
        JsonGrammars(bytes_tokenizer(), 256, [10]).matcher(json.dumps(schema))
