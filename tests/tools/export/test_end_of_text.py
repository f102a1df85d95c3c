"""A GPT-2 from another library ends its texts with its own end-of-text tokens, in every way to ask
it.
"""

import json

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import weights
from hpcai.errors import CheckpointError
from hpcai.tools.export import gpt2
from hpcai.tools.export.cli import main
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from tests.support.command import needs_mpirun
from tests.support.serve.served import serving

safetensors = pytest.importorskip("safetensors.numpy")
WIDTH = 8
TOKENS = 256
CONTEXT = 16
END = 33
SHAPES = {
    "ln_1.weight": (WIDTH,), "ln_1.bias": (WIDTH,), "ln_2.weight": (WIDTH,), "ln_2.bias": (WIDTH,),
    "attn.c_attn.weight": (WIDTH, 3 * WIDTH), "attn.c_attn.bias": (3 * WIDTH,), "attn.c_proj.weight": (WIDTH, WIDTH),
    "attn.c_proj.bias": (WIDTH,), "mlp.c_fc.weight": (WIDTH, 4 * WIDTH), "mlp.c_fc.bias": (4 * WIDTH,),
    "mlp.c_proj.weight": (4 * WIDTH, WIDTH), "mlp.c_proj.bias": (WIDTH,),
}  # fmt: skip


def folder_of(path, arrays=(), generation=None, **config):
    """A folder of transformers: a GPT-2 over bytes that writes "!", whose number is END, whatever
    the prompt.
    """
    path.mkdir()
    ends = {
        "wte.weight": (TOKENS, WIDTH),
        "wpe.weight": (CONTEXT, WIDTH),
        "ln_f.weight": (WIDTH,),
        "ln_f.bias": (WIDTH,),
    }
    zeros = {
        name: np.zeros(shape, np.float32)
        for name, shape in (ends | {f"h.0.{k}": v for k, v in SHAPES.items()}).items()
    }
    zeros["ln_f.bias"][0] = zeros["wte.weight"][END, 0] = 9
    safetensors.save_file(
        {f"transformer.{name}": x for name, x in zeros.items()} | dict(arrays),
        path / "model.safetensors",
    )
    about = {
        "model_type": "gpt2",
        "vocab_size": TOKENS,
        "n_positions": CONTEXT,
        "n_embd": WIDTH,
        "n_layer": 1,
        "n_head": 1,
    }
    (path / "config.json").write_text(json.dumps(about | {"eos_token_id": END} | config))
    if generation is not None:
        (path / "generation_config.json").write_text(json.dumps(generation))
    return path


@pytest.mark.smoke
@pytest.mark.parametrize(
    "config, generation, ends",
    [
        ({}, None, [END]),
        ({"eos_token_id": [7, END]}, None, [7, END]),
        ({"eos_token_id": 7}, {"eos_token_id": [END, 8]}, [END, 8]),
        ({"eos_token_id": None}, None, []),
        ({"eos_token_id": 50256}, None, []),  # which no model of 256 tokens writes
    ],
)
def test_the_end_of_text_is_that_of_transformers_and_goes_along(tmp_path, config, generation, ends):
    folder = folder_of(tmp_path / "folder", (), generation, **config)
    run = tmp_path / "runs" / "a"
    back = tmp_path / "back"
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(run)]) == 0
    assert weights.read(str(run)).inputs["eos_token_ids"] == ends
    assert "".join(hpcai.complete(run, "ab", max_tokens=5)) == ("" if END in ends else "!!!!!")
    assert main([str(run), "--to", "hf-gpt2", "--output", str(back)]) == 0
    assert gpt2.read(back).inputs["eos_token_ids"] == ends


def test_each_text_of_several_ends_unless_it_is_to_go_on(tmp_path):
    assert (
        main(
            [
                "--from",
                "hf-gpt2",
                str(folder_of(tmp_path / "folder")),
                "--output",
                str(tmp_path / "run"),
            ]
        )
        == 0
    )
    engine = Engine(restore(str(tmp_path / "run")))
    generated = {}
    engine.submit(0, GenerationRequest((1, 2), 4))
    engine.submit(1, GenerationRequest((3,), 4, ignore_eos=True))
    engine.submit(2, GenerationRequest((4,), 1))
    while engine.busy:
        for output in engine.step():
            generated.setdefault(output.id, []).append((output.token, output.ended))
    assert generated == {
        0: [(END, "stop")],
        1: [(END, "")] * 3 + [(END, "length")],
        2: [(END, "stop")],
    }


@needs_mpirun
def test_a_server_ends_texts_too_and_streams_each_token(tmp_path):
    pytest.importorskip("hpcai.tools.serve.server", exc_type=ImportError)
    assert (
        main(
            [
                "--from",
                "hf-gpt2",
                str(folder_of(tmp_path / "folder")),
                "--output",
                str(tmp_path / "run"),
            ]
        )
        == 0
    )
    with serving(tmp_path, 1, checkpoint=tmp_path / "run", program=("-m", "hpcai.serve")) as server:

        def complete(**fields):
            return server.complete(model="run", max_tokens=3, temperature=0, **fields)[1]

        answer = complete(n=2, logprobs=0)
        assert [(entry["text"], entry["finish_reason"]) for entry in answer["choices"]] == [
            ("", "stop")
        ] * 2
        assert answer["choices"][0]["logprobs"]["tokens"] == ["!"]
        assert answer["usage"]["completion_tokens"] == 2
        for fields, text, reason in (
            ({}, "!!!", "length"),
            ({"stop_token_ids": [END]}, "", "stop"),
            ({"stop": "!!!"}, "", "stop"),
        ):
            choice = complete(ignore_eos=True, **fields)["choices"][0]
            assert (choice["text"], choice["finish_reason"]) == (text, reason)
        body = {
            "model": "run",
            "prompt": "a",
            "max_tokens": 3,
            "temperature": 0,
            "ignore_eos": True,
            "stop": "!!!!",
        }
        lines = (
            server.ask("POST", "/v1/completions", **body, stream=True, logprobs=0)[2]
            .decode()
            .split("data: ")[1:-1]
        )
        pieces = [json.loads(entry)["choices"][0] for entry in lines]
        # held back until it is no stop sequence
        assert "".join(entry["text"] for entry in pieces) == "!!!"
        assert [entry["logprobs"]["text_offset"] for entry in pieces] == [[0], [1], [2]]


def test_training_keeps_the_end_of_text_and_all_tokens(tmp_path):
    """Also those that the tokenizer has not: some models have more, for speed."""
    tokenizers = pytest.importorskip("tokenizers")
    folder = folder_of(tmp_path / "folder")
    words = tokenizers.Tokenizer(tokenizers.models.BPE())
    words.train_from_iterator(
        ["to be or not to be "], tokenizers.trainers.BpeTrainer(vocab_size=12, show_progress=False)
    )
    words.save(str(folder / "tokenizer.json"))
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(tmp_path / "run")]) == 0
    (tmp_path / "t.txt").write_text("to be or not to be " * 30)
    shape = {
        "layers": 1,
        "width": WIDTH,
        "heads": 1,
        "context": CONTEXT,
        "tied": True,
        "gelu": "tanh",
        "batch": 4,
        "lr": 1e-9,
    }
    run = {"data": f"text:{tmp_path / 't.txt'}", "run_dir": str(tmp_path / "more"), **shape}
    hpcai.fit("gpt", weights=str(tmp_path / "run"), steps=1, **run)
    hpcai.fit("gpt", resume="auto", steps=2, **run)
    assert weights.read(str(tmp_path / "more")).inputs["eos_token_ids"] == [END]


def test_settings_that_hpcai_does_not_apply_are_named(tmp_path, capsys):
    settings = {"eos_token_id": END, "repetition_penalty": 1.3, "num_beams": 1, "temperature": 0.7}
    folder = folder_of(tmp_path / "folder", (), settings)
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(tmp_path / "run")]) == 0
    assert "has repetition_penalty 1.3, which hpcai does not apply" in capsys.readouterr().err
    (folder / "generation_config.json").write_text("[1]")
    with pytest.raises(CheckpointError, match=r"generation_config\.json cannot be read"):
        gpt2.read(folder)


def test_unusual_settings_of_a_folder_are_applied_or_refused(tmp_path):
    """Another head than the embedding counts, and arrays and sizes that would be dropped are
    refused.
    """
    head = np.zeros((TOKENS, WIDTH), np.float32)
    head[97, 0] = 9
    folder = folder_of(tmp_path / "head", {"lm_head.weight": head}, tie_word_embeddings=True)
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(tmp_path / "run")]) == 0
    assert (
        scores(restore(str(tmp_path / "run")), np.zeros((1, CONTEXT), int)).argmax(1).tolist()
        == [97] * CONTEXT
    )
    assert (
        gpt2.read(folder_of(tmp_path / "alias", n_head=None, num_attention_heads=2)).identity[
            "heads"
        ]
        == 2
    )
    for name in ("score.weight", "lm_head.bias", "transformer.h.0.attn.c_attn.lora_A.weight"):
        with pytest.raises(
            CheckpointError,
            match=f"has {name.removeprefix('transformer.')}, which hpcai's gpt lacks",
        ):
            gpt2.read(folder_of(tmp_path / name, {name: head}))
    for i, wrong in enumerate(["33", True, [1.5]]):
        with pytest.raises(CheckpointError, match="expected the number of a token"):
            gpt2.read(folder_of(tmp_path / f"wrong{i}", eos_token_id=wrong))
    mask = {"transformer.h.0.attn.bias": np.ones((1, 1, CONTEXT, CONTEXT), np.float32)}
    assert gpt2.read(folder_of(tmp_path / "mask", mask)).identity["tied"]
