"""A fine-tuning run resumes from its checkpoint alone: on other ranks, on another day, in another
folder, without --weights.
"""

import json
import os
import shutil
from datetime import datetime, timedelta
from functools import partial

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import finding, weights
from hpcai.checkpoint.retention import Retention
from hpcai.data.language import chat
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.train.options.options import Options
from hpcai.train.planning import inherited
from hpcai.train.setup import data

pytest.importorskip("jinja2")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

TURNS = (
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}{{ eos_token }}{% endfor %}{{ 'a:' if "
    "add_generation_prompt }}"
)
DATED = "{{ strftime_now('%d %b') }}" + TURNS


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    (folder / "a.txt").write_text("abcdefg " * 200)
    shape = {"model": "llama", "layers": 1, "width": 8, "heads": 2, "context": 64}
    hpcai.fit(data=f"text:{folder}/a.txt", steps=1, batch=1, run_dir=folder / "run", **shape)
    return folder / "run"


@pytest.fixture
def options(trained, tmp_path):
    """The options of a run whose model has two templates, which write the date."""
    base = shutil.copytree(trained, tmp_path / "base")
    (base / "additional_chat_templates").mkdir()
    (base / "additional_chat_templates" / "tool_use.jinja").write_text(
        "{{ tools[0].name }}" + DATED
    )
    (base / chat.TEMPLATE_FILE).write_text(DATED)
    (base / chat.CONFIG_FILE).write_text('{"eos_token": "$"}')
    prompt = [{"role": role, "content": "q"} for role in ("user", "assistant", "user")]
    lines = (
        {"prompt": prompt, "completion": str(i), "tools": [{"name": "t"}] * (i % 2)}
        for i in range(20)
    )
    (tmp_path / "chat.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    fixed = {"dtype": "f64", "lr_schedule": "constant", "resume": "auto"}
    return fixed | {
        "data": f"chat:{tmp_path}/chat.jsonl",
        "weights": str(base),
        "run_dir": tmp_path / "run",
    }


def fit(options, steps, ranks=1):
    return hpcai.run_threads(ranks, lambda comm: hpcai.fit(comm=comm, steps=steps, **options))[0]


def set_day(monkeypatch, days):
    class Clock(datetime):
        @classmethod
        def now(cls):
            return datetime.now() + timedelta(days)

    monkeypatch.setattr(data, "datetime", Clock)


def assert_same_model(run, expected):
    for name, array in weights.read(str(expected)).arrays.items():
        np.testing.assert_allclose(
            weights.read(str(run)).arrays[name], array, rtol=0, atol=1e-9, err_msg=name
        )


@pytest.mark.parametrize("more", [{"lora_rank": 2}, {}, {"micro_batches": 2}], ids=str)
def test_a_run_continues_on_more_ranks_a_month_later_in_another_folder(
    options, more, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    options |= more | {"weights": "./base"}
    fit(options | {"run_dir": tmp_path / "whole"}, 3)
    batch = fit(options, 1).options.batch
    set_day(monkeypatch, 35)
    monkeypatch.chdir(tmp_path / "whole")
    fit(options, 2)
    assert fit(options, 3, ranks=3).options.batch == batch < 3
    assert_same_model(tmp_path / "run", tmp_path / "whole")
    assert chat.find(str(tmp_path / "run")).named == {"tool_use": "{{ tools[0].name }}" + DATED}


def test_a_new_run_needs_a_sample_for_each_rank(options):
    with pytest.raises(UsageError, match="--batch 1 is smaller than the number of ranks"):
        fit(options | {"batch": 1}, 1, ranks=2)


@pytest.mark.promise
def test_a_run_that_records_no_rules_continues_as_it_read_its_data(options, tmp_path, monkeypatch):
    """It has learned the answers in a prompt, on a day that its checkpoint does not state."""
    with monkeypatch.context() as patch:
        set_day(patch, -12)
        patch.setattr(data, "ReadingRules", partial(data.ReadingRules, verbatim_chat=True))
        fit(options | {"run_dir": tmp_path / "whole"}, 3)
        fit(options, 1)
    checkpoint = finding.newest(str(tmp_path / "run"))
    Retention(checkpoint.store, None).amend(checkpoint.name, lambda meta: meta.pop("reading"))
    written = (datetime.now() - timedelta(10)).timestamp()
    os.utime(f"{checkpoint.path}/manifest.json", (written, written))
    fit(options, 2)
    assert finding.newest(str(tmp_path / "run")).meta["reading"]["verbatim_chat"]
    fit(options, 3)
    assert_same_model(tmp_path / "run", tmp_path / "whole")

    (tmp_path / "chat.jsonl").write_text(
        (tmp_path / "chat.jsonl").read_text().replace('"q"', '"r"')
    )
    with pytest.raises(CheckpointError, match="was made with other data"):
        fit(options, 4)


def test_a_run_keeps_the_commit_of_its_base_model(monkeypatch):
    monkeypatch.setattr(
        inherited, "_resumed_meta", lambda options: {"base": ["owner/model@0123", "owner/model"]}
    )
    options = Options(lora_rank=2, weights="owner/other")
    assert inherited._resumed_base(options, "owner/model") == "owner/model@0123"
    assert inherited._resumed_base(options, "owner/other") == "owner/other"


def test_a_run_resumed_by_its_path_keeps_its_tokenizer(tmp_path):
    """The tokenizer's class adds a token, and its folder is gone at the last start."""
    pytest.importorskip("tokenizers")
    (tmp_path / "tokens").mkdir()
    (tmp_path / "tokens" / "tokenizer.json").write_bytes(bytes_tokenizer())
    (tmp_path / "tokens" / chat.CONFIG_FILE).write_text('{"tokenizer_class": "GPT2Tokenizer"}')
    (tmp_path / "a.txt").write_text("abc<|endoftext|>" * 200)
    options = {
        "data": f"text:{tmp_path}/a.txt",
        "model": "llama",
        "layers": 1,
        "width": 8,
        "heads": 2,
        "context": 8,
        "batch": 2,
    }
    first = options | {
        "tokenizer": tmp_path / "tokens",
        "run_dir": tmp_path / "first",
        "resume": "auto",
    }
    assert fit(first, 1).data.contents["training tokens"] == 180 * 4
    fit(first, 2)
    shutil.rmtree(tmp_path / "tokens")
    resumed = fit(options | {"resume": str(tmp_path / "first"), "run_dir": tmp_path / "second"}, 3)
    assert (resumed.summary["steps"], resumed.data.classes) == (3, 257)
