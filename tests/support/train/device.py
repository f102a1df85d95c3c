"""What train/test_device.py shares with other tests."""

import json

from tests.support.train.loop import options, train
from tests.train.golden import TEXT

MLP = "--model mlp --hidden 16"

GPT = "--data text:t.txt --layers 1 --width 16 --heads 2 --context 8 --batch 8"

STEPS = 3


def run(tmp_path, flags, ranks, name, *more):
    (tmp_path / "t.txt").write_bytes(TEXT[:600])
    arguments = flags.replace("t.txt", str(tmp_path / "t.txt")).split()
    train(ranks, options(tmp_path, "--steps", str(STEPS), *arguments, *more, run=name))
    lines = map(json.loads, (tmp_path / name / "metrics.jsonl").read_text().splitlines())
    return [(line["loss"], line["grad_norm"]) for line in lines]
