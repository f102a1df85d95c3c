"""Models of transformers give the same scores, gradients and tokens here, on any mesh, and go back
without a loss.
"""

import json
import os

import numpy as np
import pytest

from hpcai import fit
from hpcai.checkpoint import finding, weights
from hpcai.checkpoint.pretrained import hub
from hpcai.common import arena
from hpcai.data.language.stored_tokenizer import load_tokenizer
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.errors import CheckpointError
from hpcai.nn import grouped, models
from hpcai.tools.export import pretrained
from hpcai.tools.export.cli import main
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from tests.support.export import tiny
from tests.support.serve.trained import on_mesh, text

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
safetensors = pytest.importorskip("safetensors.torch")

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).integers(0, tiny.TOKENS, (2, tiny.POSITIONS))


def logits_of(model, x):
    with torch.no_grad():
        return model(torch.from_numpy(x)).logits.flatten(0, 1).numpy()


def generated(path, mesh, prompts, most):
    """For each prompt the greedy tokens and their log probabilities."""

    def program(ranks):
        engine = Engine(
            restore(str(path), ranks, quantize=""),
            slots=len(prompts),
            cache_tokens=2048,
            max_num_batched_tokens=32,
        )
        outputs = []
        for i, prompt in enumerate(prompts):
            engine.submit(i, GenerationRequest(tuple(prompt), most, ignore_eos=True))
        while engine.busy:
            outputs += engine.step()
        return [
            [(output.token, output.logprob) for output in outputs if output.id == i]
            for i in range(len(prompts))
        ]

    return on_mesh(mesh, program)[0]


def require_greedy(model, prompts, answers, tolerance=1e-4):
    """Each token is the likeliest one for transformers too, with the same probability."""
    for prompt, answer in zip(prompts, answers, strict=True):
        tokens, logprobs = zip(*answer, strict=True)
        expected = (
            torch.from_numpy(
                logits_of(model, np.array([[*prompt, *tokens[:-1]]]))[len(prompt) - 1 :]
            )
            .log_softmax(1)
            .max(1)
        )
        assert list(tokens) == expected.indices.tolist()
        assert np.abs(logprobs - expected.values.numpy()).max() < tolerance


@pytest.fixture(scope="module", params=tiny.FAMILIES)
def family(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    return folder, tiny.save(request.param, folder, "bfloat16", max_shard_size="20KB")


def test_scores_and_gradients_are_those_of_transformers(family, monkeypatch):
    folder, theirs = family
    monkeypatch.setattr(grouped, "QUERIES_AT_ONCE", 20)
    assert (folder / hub.INDEX).is_file()
    restored = restore(str(folder))
    target = np.roll(X, 1, 1)
    assert np.abs(scores(restored, X) - logits_of(theirs, X)).max() < 1e-4
    model = restored.model
    caches = models.caches(restored.model)
    y = models.forward(model, restored.params, caches, X)
    dy = np.empty_like(y)
    grads = [{key: np.empty_like(x) for key, x in params.items()} for params in restored.params]
    model.loss.evaluate(dy, y, target, 1 / target.size)
    models.backward(model, restored.params, grads, caches, dy)
    flat = np.zeros(model.layout.size, np.float32)
    for sums, terms in zip(models.per_layer(model, flat), grads, strict=True):
        for key in terms:
            sums[key] += terms[key]
    stored = weights.read(str(folder))
    arrays = {
        name: x.reshape(stored.arrays[name].shape)
        for name, x in arena.views(flat, model.layout).items()
    }
    ours = pretrained.tensors(stored._replace(arrays=arrays))
    torch.nn.functional.cross_entropy(
        theirs(torch.from_numpy(X)).logits.flatten(0, 1), torch.from_numpy(target).flatten()
    ).backward()
    assert ours.keys() == dict(theirs.named_parameters()).keys()
    for name, parameter in theirs.named_parameters():
        assert (
            np.abs(ours[name] - parameter.grad.numpy()).max()
            < 1e-4 * parameter.grad.abs().max().item() + 1e-8
        ), name


@pytest.mark.parametrize("mesh", ["", "tp=2", "pp=2"])
def test_any_mesh_gives_the_scores_and_tokens_of_transformers(family, mesh):
    folder, theirs = family
    prompts = [X[0, :3].tolist(), X[1, :29].tolist()]
    require_greedy(theirs, prompts, generated(folder, mesh, prompts, 20))
    actual = on_mesh(mesh, lambda ranks: [*restore(str(folder), ranks).predictor.scores(X)])[-1][0]
    assert np.abs(actual - logits_of(theirs, X)).max() < 1e-4


def tensors_in(folder):
    return {
        name: x
        for file in folder.glob("*.safetensors")
        for name, x in safetensors.load_file(file).items()
    }


def test_a_model_goes_through_a_run_and_back_with_all_its_bits_and_files(family, tmp_path):
    folder = family[0]
    run = tmp_path / "run"
    back = tmp_path / "back"
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }}")
    assert main(["--from", "hf", str(folder), "--output", str(run)]) == 0
    assert restore(str(run)).encoding["eos_token_ids"] == [7, 9]
    assert main([str(run), "--to", "hf", "--output", str(back)]) == 0
    before = tensors_in(folder)
    after = tensors_in(back)
    assert before.keys() == after.keys()
    assert all(
        after[name].dtype == torch.bfloat16 and torch.equal(after[name], x)
        for name, x in before.items()
    )
    assert json.loads((back / hub.CONFIG).read_text()) == json.loads(
        (folder / hub.CONFIG).read_text()
    )
    for name in ("tokenizer.json", "generation_config.json", "chat_template.jinja"):
        assert (back / name).read_bytes() == tokenizer_folder.read(folder)[name]


@pytest.mark.parametrize("name", ["llama3", "qwen2.5", "gemma3", "phi3"])
def test_a_config_of_transformers_4_means_the_same(tmp_path, name):
    theirs = tiny.save(name, tmp_path)
    config = json.loads((tmp_path / hub.CONFIG).read_text())
    rope = config.pop("rope_parameters")
    if name == "gemma3":
        config |= {
            "rope_local_base_freq": rope["sliding_attention"]["rope_theta"],
            "sliding_window_pattern": 2,
            "layer_types": None,
        }
        rope = rope["full_attention"]
    config |= {key: rope.pop(key) for key in ("rope_theta", "partial_rotary_factor") if key in rope}
    (tmp_path / hub.CONFIG).write_text(
        json.dumps(config | {"rope_scaling": {"type": rope.pop("rope_type"), **rope}})
    )
    assert np.abs(scores(restore(str(tmp_path)), X) - logits_of(theirs, X)).max() < 1e-4


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("name", ["gemma3", "llama3"])
def test_a_rope_scaling_beside_rope_parameters_means_the_same(tmp_path, name):
    tiny.save(name, tmp_path)
    config = json.loads((tmp_path / hub.CONFIG).read_text()) | {
        "rope_scaling": {"rope_type": "linear", "factor": 2.0}
    }
    (tmp_path / hub.CONFIG).write_text(json.dumps(config))
    theirs = transformers.AutoModelForCausalLM.from_pretrained(tmp_path).eval()
    assert np.abs(scores(restore(str(tmp_path)), X) - logits_of(theirs, X)).max() < 1e-4


@pytest.mark.parametrize("name", ["gemma3", "gpt2", "fresh"])
def test_a_trained_model_keeps_its_positions_and_loads_in_transformers(tmp_path, name):
    folder = tmp_path / "folder"
    run = str(tmp_path / "run")
    back = tmp_path / "back"
    if name == "gpt2":
        config = transformers.GPT2Config(
            vocab_size=tiny.TOKENS, n_positions=tiny.POSITIONS, n_embd=16, n_layer=1, n_head=2
        )
        transformers.GPT2LMHeadModel(config).save_pretrained(folder)
        (folder / "tokenizer.json").write_bytes(tiny.bytes_tokenizer())
    elif name == "gemma3":
        tiny.save(name, folder, "bfloat16")
    fresh = {
        "model": "llama",
        "layers": 1,
        "width": 16,
        "kv_heads": 2,
        "architecture": '{"positions": 48, "gelu": true}',
    }
    options = fresh if name == "fresh" else {"model": None, "weights": str(folder)}
    fit(data=text(tmp_path), **options, context=8, batch=4, steps=3, lr=1e-2, run_dir=run)
    assert main([run, "--to", "hf", "--output", str(back)]) == 0
    theirs = transformers.AutoModelForCausalLM.from_pretrained(back).eval()
    prompts = [(X[0, :30] % 256).tolist()]
    assert theirs.dtype == torch.float32
    assert transformers.AutoTokenizer.from_pretrained(back) is not None
    require_greedy(theirs, prompts, generated(run, "", prompts, 19))
    if name != "fresh":
        assert (back / "generation_config.json").read_bytes() == (
            folder / "generation_config.json"
        ).read_bytes()
        assert not np.array_equal(
            *(weights.read(str(path)).arrays["embedding.token"] for path in (folder, back))
        )


SUBJECTS = (
    "The capital of France",
    "A prime number",
    "def fibonacci(n):",
    "My grandmother",
    "In 1969, the moon",
)
PROMPTS = [
    subject + end for subject in SUBJECTS for end in ("", " is", "\n\n", " was, für Zürich,")
]


def short_scores(path, mesh, x):
    """The scores of training's layers for a window that is shorter than the model's context."""
    source = finding.newest(str(path)).fetch()
    length = x.shape[1]
    identity = source.meta["identity"]
    identity |= {
        "architecture": identity.get("architecture")
        or json.dumps({"positions": identity["context"]}),
        "context": length,
    }
    source.meta["inputs"] |= {"context": length, "shape": [length]}
    return on_mesh(mesh, lambda ranks: [*restore(source, ranks).predictor.scores(x)])[-1][0]


@pytest.mark.skipif(
    "HPCAI_PRETRAINED" not in os.environ, reason="downloads 1.2 GB; HPCAI_PRETRAINED=1 does it"
)
@pytest.mark.parametrize(
    "name",
    ["HuggingFaceTB/SmolLM2-135M-Instruct", "openai-community/gpt2", "distilbert/distilgpt2"],
)
def test_published_models(name, tmp_path):
    try:
        vocabulary = finding.newest(name).fetch().meta["inputs"]["classes"]
    except CheckpointError as error:
        pytest.skip(str(error))
    theirs = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
    prompts = [load_tokenizer(name, vocabulary).prompt(prompt) for prompt in PROMPTS]
    assert [[*prompt] for prompt in prompts] == transformers.AutoTokenizer.from_pretrained(name)(
        PROMPTS
    )["input_ids"]
    assert main([name, "--to", "hf", "--output", str(tmp_path / "back")]) == 0
    answers = generated(name, "", prompts, 8)
    require_greedy(theirs, prompts, answers, 3e-4)
    x = np.array([load_tokenizer(name, vocabulary).prompt(" ".join(SUBJECTS))[:16]])
    expected = logits_of(theirs, x)
    for path, mesh in ((name, ""), (name, "tp=2"), (tmp_path / "back", "pp=2")):
        difference = np.abs(short_scores(path, mesh, x) - expected).max()
        print(
            f"{name} {mesh}: logits differ by {difference:.1e}, the largest is "
            f"{np.abs(expected).max():.0f}"
        )
        # f32 has steps of 8e-6 at GPT-2's logits of 100
        assert difference < 1e-4 * max(1, np.abs(expected).max() / 25)
    for path, mesh in ((name, "tp=2"), (tmp_path / "back", "pp=2")):
        others = np.array(generated(path, mesh, prompts, 8))
        assert np.abs(others - np.array(answers)).max() < 3e-4
