"""A language model whose head runs in chunks of rows trains as if it had all logits at once."""

import json

import numpy as np
import pytest

import hpcai
from hpcai import nn, ops
from hpcai.checkpoint import weights
from hpcai.nn import chunked
from hpcai.train.options import parser
from tests.support import device
from tests.support.train.loop import train

pytestmark = pytest.mark.usefixtures("clean_environment")

MODEL = "--layers 1 --width 8 --heads 2 --context 16 --optimizer sgd --lr 0.3 --steps 3"
TEXT = "--data text:t.txt --batch 4"
CHAT = "--data chat:c.jsonl --context 32"
CAPPED = '--model llama --architecture {"logit_cap":0.05}'
SLOW = pytest.mark.slow


@pytest.mark.parametrize(
    "ranks, flags",
    [
        (1, f"{TEXT} --tied --micro-batches 2"),
        (3, f"{TEXT} --tied --zero 3 --recompute"),  # ranks have different numbers of chunks
        (4, f"{TEXT} {CAPPED} --mesh tp=2,pp=2 --micro-batches 2 --pipeline-schedule zb-h1"),
        (2, f"{CHAT} --batch 3 --zero 2"),
        pytest.param(2, f"{TEXT} --mesh pp=2 --tied --pipeline-schedule gpipe", marks=SLOW),
        pytest.param(1, f"{TEXT} --weights base --lora-rank 2", marks=SLOW),
        pytest.param(1, f"{TEXT} --quantize int8", marks=SLOW),
        pytest.param(1, f"{TEXT} --tied --device cuda", marks=pytest.mark.slow),
        pytest.param(1, f"{CHAT} --batch 2 --device cuda", marks=SLOW),
    ],
)
def test_parameters_and_losses_are_those_of_one_chunk(tmp_path, monkeypatch, ranks, flags):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.txt").write_text("to be or not to be " * 40)
    pairs = ({"prompt": "a" * (1 + i % 5), "completion": "bc"[: 1 + i % 2]} for i in range(60))
    (tmp_path / "c.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    if "cuda" in flags:
        device.library("cupy")
    if "base" in flags:
        train(1, parser.parse(f"{MODEL} {TEXT} --run-dir base".split()))

    def trained(folder):
        summary = train(ranks, parser.parse(f"{MODEL} {flags} --run-dir {folder}".split()))
        figures = [*summary["epoch_losses"], summary["test_loss"], summary["test_accuracy"]]
        return weights.read(folder).arrays | {"figures": np.array(figures)}

    expected = trained("whole")
    monkeypatch.setattr(chunked, "MAX_LOGITS_ON_GPU" if "cuda" in flags else "MAX_LOGITS", 0)
    monkeypatch.setattr(chunked, "MIN_ROWS", 7)
    rows = []
    row_max_into = ops.row_max_into
    monkeypatch.setattr(ops, "row_max_into", lambda *a: rows.append(len(a[1])) or row_max_into(*a))
    for name, array in trained("chunks").items():
        np.testing.assert_allclose(array, expected[name], rtol=1e-5, atol=1e-6, err_msg=name)
    assert 0 < max(rows) <= 7


def test_a_changed_loss_gets_whole_windows(tmp_path, monkeypatch):
    (tmp_path / "t.txt").write_text("to be or not to be " * 40)
    monkeypatch.setattr(chunked, "MAX_LOGITS", 0)
    monkeypatch.setattr(chunked, "MIN_ROWS", 7)
    gpt = nn.gpt(nn.Shape(layers=1, width=8, heads=2, context=16))

    def evaluate(dy, y, target, scale):
        assert target.shape[1] == 16
        assert dy is not y
        return gpt.loss.evaluate(dy, y, target, scale)

    model = gpt._replace(loss=gpt.loss._replace(evaluate=evaluate))
    options = {"context": 16, "steps": 2, "batch": 2, "run_dir": tmp_path / "run"}
    hpcai.run_threads(1, lambda comm: hpcai.fit(model, f"text:{tmp_path}/t.txt", comm, **options))
