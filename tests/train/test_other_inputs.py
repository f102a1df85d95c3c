"""A run refuses weights, a teacher or a default context that would give another result than asked."""

import json
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.run.settings import DEFAULT_KEEP, checkpoints_to_keep

pytestmark = pytest.mark.usefixtures("clean_environment")

WORDS = [f"w{i}" for i in range(20)]
GPT = {"layers": 1, "width": 8, "heads": 1, "context": 8, "batch": 4, "steps": 1}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def digits(run_dir, steps=1, **options):
    return hpcai.fit("softmax", "digits", run_dir=run_dir, steps=steps, resume="auto", **options)


def test_a_resume_refuses_other_weights_and_its_advice_continues():
    first = digits("a").checkpoint
    digits("b", seed=1)
    digits("run", weights="a")
    with pytest.raises(CheckpointError, match=r"To continue it, give --weights (\S+)\. "):
        digits("run", 2, weights="b")
    with pytest.raises(CheckpointError, match="began from random parameters"):
        digits("a", 2, weights="b")
    digits("run", 2, weights=first)
    digits("a", 2)  # the parent trains on
    resumed = digits("run", 3, weights="a")
    np.testing.assert_equal(resumed.parameters, digits("whole", 3, weights=first).parameters)


def test_a_teacher_gets_no_columns_by_a_guessed_order():
    x = np.random.default_rng(0).normal(size=(40, 2))
    y = x.argmax(1)
    np.savetxt("t.csv", np.column_stack([x, y]), "%g", ",", header="a,b,label", comments="")
    hpcai.fit("softmax", (x, y), steps=1, run_dir="teacher")
    with pytest.raises(CheckpointError, match="has no names for its inputs.* as arrays"):
        hpcai.fit("softmax", "t.csv", label_column="label", steps=1, teacher="teacher")
    hpcai.fit("softmax", (x, y), steps=1, teacher="teacher")


def write_tokenizer(folder, words):
    tokenizers = pytest.importorskip("tokenizers")
    vocabulary = {word: i for i, word in enumerate(words)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    Path(folder).mkdir(exist_ok=True)
    tokenizer.save(f"{folder}/tokenizer.json")


def test_a_teacher_must_have_the_students_tokens():
    write_tokenizer("tokens", WORDS)
    np.save("tokens/a.npy", np.arange(2000, dtype=np.uint16) % len(WORDS))
    hpcai.fit("gpt", "token-files:tokens", run_dir="base", **GPT)
    hpcai.fit("gpt", "token-files:tokens", teacher="base", **GPT)
    write_tokenizer("tokens", WORDS[::-1])
    with pytest.raises(UsageError, match="expected the vocabulary of .*base/tokenizer.json"):
        hpcai.fit("gpt", "token-files:tokens", teacher="base", **GPT)


def test_a_resume_keeps_the_best_checkpoint_without_being_told_again():
    options = {"keep_checkpoints": 1, "batch": 2000, "optimizer": "sgd"}
    best = digits("run", 2, keep_best="test_loss", **options).best
    assert digits("run", 4, lr=1000, **options).best == best
    assert hpcai.load(best["checkpoint"]).step == 2


@pytest.mark.parametrize("again, kept", [({}, 4), ({"keep_checkpoints": 2}, 2)])
def test_only_the_users_option_keeps_fewer_checkpoints(again, kept):
    digits("run", 3, checkpoint_steps=1, keep_checkpoints=4)
    for steps in (4, 5):
        resumed = digits("run", steps, checkpoint_steps=1, **again)
    assert resumed.options.keep_checkpoints == kept
    assert len(list(Path("run/checkpoints").glob("step-*"))) == kept


@pytest.mark.parametrize("again, kept", [({}, 4), ({"keep_checkpoints": 2}, 2)])
def test_only_the_users_argument_keeps_fewer_checkpoints_of_a_run(again, kept):
    for steps, options in ((3, {"keep_checkpoints": 4}), (4, again), (5, {})):
        with hpcai.Run("run", threads.alone(), resume="auto", checkpoint_steps=1, **options) as run:
            run.track(w=np.zeros(2))
            list(run.steps(steps))
    assert len(list(Path("run/checkpoints").glob("step-*"))) == kept


def test_a_stored_run_keeps_as_many_checkpoints_as_its_options_say():
    assert checkpoints_to_keep(DEFAULT_KEEP, {"provenance": {"options": {"keep": 7}}}) == 7


def test_predictions_take_a_tables_columns_only_by_name():
    x = np.random.default_rng(0).normal(5, 1, size=(40, 2)).astype(np.float32)
    columns = {"a": x[:, 0], "b": x[:, 1]}
    np.savetxt("t.csv", np.column_stack([x, x.argmax(1)]), "%g", ",", header="a,b,y", comments="")
    trained = hpcai.fit("softmax", "t.csv", label_column="y", steps=1, run_dir="run")
    with pytest.raises(DataError, match="give a DataFrame or a dict of columns$"):
        hpcai.predictions("run", x)
    predicted = hpcai.predictions("run", columns).columns["prediction"]
    np.testing.assert_equal(predicted, trained.predict(columns))


def test_the_default_context_cuts_no_conversation_from_scratch():
    pytest.importorskip("jinja2")
    pairs = [{"prompt": f"{i}", "completion": "a" * 5 * i} for i in range(1, 30)]
    Path("chat.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    options = GPT | {"data": "chat:chat.jsonl", "context": None, "resume": "auto"}
    with pytest.raises(UsageError, match="cut short; pass a larger --context, .* --context 128"):
        hpcai.fit(**options)
    hpcai.fit(**options | {"context": 128})
    hpcai.fit(**options | {"steps": 2})


def test_the_default_context_cuts_no_conversation():
    pytest.importorskip("jinja2")
    pairs = [{"prompt": f"{i}", "completion": "a" * 3 * i} for i in range(30)]
    Path("chat.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    hpcai.fit("gpt", "text:chat.jsonl", run_dir="base", **GPT | {"context": 64})
    options = {"data": "chat:chat.jsonl", "weights": "base", "steps": 1}
    with pytest.raises(UsageError, match="cut short; pass a larger --context, .* --context 64"):
        hpcai.fit(**options)
    hpcai.fit(**options, context=64)
