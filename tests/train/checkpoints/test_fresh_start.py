"""After a death in any phase and a change of any input, a run equals one in an empty directory, or
resumes and says what it ignores, or is refused.
"""

import json
import random
import shutil
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint.local import LocalStore
from hpcai.errors import CheckpointError, HpcaiError
from hpcai.run.saving import Saver
from hpcai.train import loop, start
from hpcai.train.reporting import outputs
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.checkpoint.pretrained_folders import folder_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment", "inputs")]

WORDS = [f"w{i}" for i in range(256)]
JOB = {"data": "chat:chat.jsonl", "weights": "model", "context": 16, "batch": 4, "steps": 3}
TEMPLATE = "{% for m in messages %}{{ m.content }} w7 {% endfor %}"


def write_tokenizer(folder, words):
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer = Tokenizer(models.WordLevel({word: i for i, word in enumerate(words)}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(f"{folder}/tokenizer.json")


def write_model(folder, words=WORDS, template=TEMPLATE, norm=1):
    Path(folder).mkdir(exist_ok=True)
    weights = {"model.norm.weight": np.full(16, norm, np.float16)}
    folder_of(Path(folder), weights, max_position_embeddings=32)
    write_tokenizer(folder, words)
    settings = {"chat_template": template, "eos_token": "w7"}
    Path(folder, "tokenizer_config.json").write_text(json.dumps(settings))


def write_conversations(seed):
    draw = random.Random(seed)
    rows = [
        {"prompt": draw.choice(WORDS[10:]), "completion": draw.choice(WORDS[10:])}
        for _ in range(60)
    ]
    Path("chat.jsonl").write_text("\n".join(map(json.dumps, rows)))


@pytest.fixture
def inputs(tmp_path, monkeypatch):
    pytest.importorskip("tokenizers")
    monkeypatch.chdir(tmp_path)
    write_model("model")
    write_conversations(0)


CHANGES = {
    "other-model": (lambda: write_model("other", WORDS[::-1], norm=2), {"weights": "other"}),
    "other-weights": (lambda: write_model("other", norm=2), {"weights": "other"}),
    "weights-in-place": (lambda: write_model("model", norm=2), {}),
    "tokenizer-in-place": (lambda: write_tokenizer("model", WORDS[::-1]), {}),
    "template-in-place": (lambda: write_model("model", template="w8 " + TEMPLATE), {}),
    "data-in-place": (lambda: write_conversations(1), {}),
    "held-out": (lambda: None, {"test_fraction": 0.5}),
    "decay": (lambda: None, {"no_decay": "norms"}),
}
"""What happens between the two starts, and the second one's options."""

NAMED_AS = {"other": "--weights", "held": "--test-fraction", "decay": "--no-decay"}

DEATHS = {
    "before-its-files": (outputs, "write_tokenizer"),
    "before-a-step": (start, "before_first_step"),
    "in-a-step": (loop, "train_step"),
    "before-a-checkpoint": (Saver, "save"),
    "in-a-checkpoint": (LocalStore, "commit"),
    "after-a-checkpoint": (loop, "finish"),
}


class Death(BaseException):
    pass


def train(run_dir, **options):
    """Return the parameters, and the files that belong to the model."""
    trained = hpcai.fit(run_dir=run_dir, resume="auto", **JOB | options)
    folders = Path(run_dir), Path(options.get("checkpoint_dir") or run_dir)
    files = [{one.name: one.read_bytes() for one in at.glob("*.json")} for at in folders]
    tokenizers = [{name: at[name] for name in at if "tokenizer" in name} for at in files]
    return {name: one.tobytes() for name, one in trained.parameters.items()}, tokenizers


def die(monkeypatch, phase, **options):
    def raise_death(*arguments, **named):
        raise Death

    with monkeypatch.context() as patches, pytest.raises((Death, CheckpointError)):
        patches.setattr(*DEATHS[phase], raise_death)
        train("run", **options)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("phase", DEATHS)
def test_a_start_inherits_nothing_or_names_what_has_changed(monkeypatch, capsys, phase, change):
    die(monkeypatch, phase)
    has_checkpoint = newest_checkpoint(Path("run")) is not None
    assert has_checkpoint == (phase == "after-a-checkpoint")
    edit, options = CHANGES[change]
    edit()
    if not has_checkpoint:
        assert train("run", **options) == train("empty", **options)
        return
    capsys.readouterr()
    try:
        train("run", **options, steps=4)
        said = capsys.readouterr().err
    except HpcaiError as refusal:
        said = str(refusal)
    word = change.partition("-")[0]
    expected = {"template": "tokenizer", "weights": "--weights"} | NAMED_AS
    lines = [line for line in said.splitlines() if expected.get(word, word) in line]
    assert any(sign in " ".join(lines) for sign in ("ignore", "changed", "other", "was ")), said


@pytest.mark.parametrize("weights", ["./model", "copy", "./mistyped"])
def test_a_resume_takes_moved_weights_and_names_missing_ones(monkeypatch, capsys, weights):
    die(monkeypatch, "after-a-checkpoint")
    shutil.copytree("model", "copy")
    capsys.readouterr()
    train("run", weights=weights, steps=4)
    assert capsys.readouterr().err.count("start anew") == (weights == "./mistyped")


def test_a_resume_refuses_another_tokenizer_and_keeps_its_own():
    train("run")
    write_model("other", [*WORDS[:2], WORDS[3], WORDS[2], *WORDS[4:]])  # which the data lack
    with pytest.raises(CheckpointError, match="leave --tokenizer out"):
        train("run", tokenizer="other", steps=4)
    assert Path("run/tokenizer.json").read_bytes() != Path("other/tokenizer.json").read_bytes()
    train("run", steps=4)


def test_a_resume_takes_the_tokenizer_beside_its_checkpoints(monkeypatch):
    train("run", checkpoint_dir="store")
    write_model("other", WORDS[::-1])
    die(monkeypatch, "in-a-step", weights="other", checkpoint_dir="other-store")
    train("empty", checkpoint_dir="empty-store")
    expected = train("empty", checkpoint_dir="empty-store", steps=4)
    assert train("run", checkpoint_dir="store", steps=4) == expected


def test_a_resume_from_elsewhere_keeps_no_file_of_a_dead_run(monkeypatch):
    train("first")
    write_model("other")
    Path("other/generation_config.json").write_text("{}")
    die(monkeypatch, "in-a-step", weights="other")
    hpcai.fit(run_dir="run", resume="first", **JOB | {"steps": 4})
    assert not Path("run/generation_config.json").exists()


def test_a_run_without_tokens_moves_no_tokenizer_in_its_directory_of_checkpoints():
    hpcai.fit("softmax", "digits", steps=1, run_dir="run", checkpoint_dir="model")
    assert Path("model/tokenizer.json").exists()


def test_a_directory_of_checkpoints_keeps_no_tokenizer_of_a_dead_run(monkeypatch):
    Path("text").write_text("to be or not to be " * 40)
    die(monkeypatch, "in-a-step", checkpoint_dir="store")
    of_bytes = {"model": "gpt", "data": "text:text", "weights": None, "layers": 1, "width": 8}
    expected = train("empty", **of_bytes, checkpoint_dir="other")
    assert train("run", **of_bytes, checkpoint_dir="store") == expected
