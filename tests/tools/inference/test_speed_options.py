"""--quantize and --speculate: rounded weights stay near the model, guesses change nothing, and no
request changes another.
"""

import numpy as np
import pytest

import hpcai
from bench.tools import random_gpt
from hpcai.comm import threads
from hpcai.errors import UsageError
from hpcai.ops import native
from hpcai.tools.inference.decoder import ModelRunner, TokenBatch
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.sampling import SamplingParams
from hpcai.tools.inference.scheduler import Sequence
from hpcai.tools.serve import settings
from tests.support.inference.engine import CONTEXT, answers, requests, scores
from tests.support.inference.speed_options import MODELS, random_llama
from tests.support.serve import trained

TOKENS = np.random.default_rng(0).integers(0, 256, CONTEXT)


def runner_scores(restored, quantize):
    runner = ModelRunner(restored, 3, quantize)
    positions = np.arange(CONTEXT)
    rows = TokenBatch(TOKENS, 0 * positions, positions, positions, np.int32([[2, 0, 1]]))
    return runner.compute_logits(runner.run(runner.embed(rows), rows), rows)


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("mesh", ["tp=1", "tp=2"])
def test_scores_differ_from_the_model_by_the_error_of_the_format(model, mesh):
    exact = scores(MODELS[model](), TOKENS)
    limits = {"": 1e-5, "bf16": 0.05, "int8": 0.1, "int4": 0.6}
    computed = trained.on_mesh(
        mesh, lambda mesh: [runner_scores(MODELS[model](mesh), quantize) for quantize in limits]
    )[0]
    errors = [np.linalg.norm(actual - exact) / np.linalg.norm(exact) for actual in computed]
    assert errors == sorted(set(errors))
    assert all(error < limit for error, limit in zip(errors, limits.values(), strict=True)), errors


@pytest.mark.parametrize("quantize", ["", "int4"])
def test_numpy_gives_the_scores_of_the_kernels(quantize, monkeypatch):
    restored = MODELS["all settings"]()
    expected = runner_scores(restored, quantize)
    monkeypatch.setattr(native, "_native", None)
    assert np.linalg.norm(runner_scores(restored, quantize) - expected) < (
        0.05 if quantize else 1e-5
    ) * np.linalg.norm(expected)


@pytest.mark.parametrize("mesh", ["tp=1", "tp=2", "pp=2"])
@pytest.mark.parametrize("quantize", ["", "bf16", "int8", "int4"])
def test_other_requests_and_guesses_change_no_bit(quantize, mesh):
    batch = [
        *requests(12),
        *(
            GenerationRequest((i, 7, i, 7), 40, stop=((i + 100,),), top_logprobs=i)
            for i in range(3)
        ),
    ]

    def program(mesh):
        restored = random_llama(mesh)
        return [
            answers(Engine(restored, slots=1, quantize=quantize), batch),
            answers(
                Engine(restored, slots=9, max_num_batched_tokens=13, quantize=quantize),
                batch,
                range(14, -1, -1),
            ),
            answers(Engine(restored, slots=2, quantize=quantize, speculate=5), batch),
        ]

    for alone, together, guessed in trained.on_mesh(mesh, program):
        assert alone == together == guessed


def test_right_guesses_save_steps():
    steps = []
    for speculate in (0, 3):
        engine = Engine(random_gpt.restored(), speculate=speculate)
        outputs = []
        engine.submit(0, GenerationRequest((1, 2), CONTEXT - 1))
        while engine.busy:
            outputs.append(engine.step())
        assert sum(map(len, outputs)) == CONTEXT - 1
        steps.append(len(outputs))
    assert steps[1] < 0.8 * steps[0]


def test_a_guess_continues_the_longest_ending_that_occurred_before():
    def guess(tokens, most=3, temperature=0.0, max_tokens=9):
        return Sequence(0, tokens, max_tokens, SamplingParams(temperature), ()).propose(most)

    assert guess([1, 2, 3, 4, 5, 6, 9, 2, 3, 7, 1, 2, 3]) == [4, 5, 6]
    assert guess([1, 2, 1, 2], 5) == [1, 2, 1, 2, 1]
    assert guess([1, 2, 1, 2], max_tokens=2) == [1]
    assert guess([1, 2, 3]) == guess([1]) == guess([1, 2, 1, 2], temperature=1.0) == []


def test_invalid_options_are_refused_by_name():
    restored = random_gpt.restored()
    with pytest.raises(UsageError, match="expected bf16, int8, int4, got 'q4'"):
        Engine(restored, quantize="q4")
    with pytest.raises(UsageError, match="expected bf16, int8, int4, got 'q4'"):
        settings.read(["run", "--quantize", "q4"])
    with pytest.raises(UsageError, match="from 0 to 16, got 17"):
        Engine(restored, speculate=17)
    with pytest.raises(UsageError, match="quantized already"):
        Engine(
            restored._replace(identity=restored.identity | {"quantized": "int8"}), quantize="int4"
        )


@pytest.mark.smoke
def test_more_ranks_than_key_value_heads_form_a_pipeline(tmp_path, clean_environment):
    (tmp_path / "a.txt").write_text("to be or not to be " * 100)
    shape = {"layers": 2, "width": 16, "heads": 4, "kv_heads": 2, "context": 16}
    hpcai.fit(
        "llama",
        f"text:{tmp_path}/a.txt",
        steps=20,
        batch=8,
        lr=0.02,
        run_dir=tmp_path / "run",
        **shape,
    )

    def text(comm):
        return "".join(hpcai.complete(tmp_path / "run", "to be", comm, max_tokens=8, temperature=0))

    assert threads.run(4, text) == 4 * threads.run(1, text)
