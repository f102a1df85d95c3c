"""A short training run with random options, with overlap and with checkpoints beside the steps."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import format, naming
from hpcai.comm.gpu import pinned
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.state.snapshot import Snapshot

STEPS = 4
CHECKPOINT_STEPS = 2
COMMON = (
    f"--steps {STEPS} --checkpoint-steps {CHECKPOINT_STEPS} --batch 8 --optimizer momentum --lr "
    "0.1 --bucket-bytes 600"
)
MLP = "--model mlp --hidden 8,8 --overlap always"
GPT = "--data text:TEXT --layers 2 --width 8 --heads 2 --context 4"
RUNS = (
    MLP,
    f"{MLP} --clip-norm 0.1 --augment flip",
    f"{MLP} --zero 1",
    f"{MLP} --zero 2 --overlap never",
    f"{MLP} --zero 3 --overlap never",
    f"{MLP} --compress bf16 --compress-smallest 1",
    f"{MLP} --compress topk:0.25 --compress-smallest 1",
    f"{GPT} --mesh tp=2",
    f"{GPT} --mesh pp=2 --micro-batches 2",
)


def flags_of(seed: int) -> str:
    return random.Random(seed).choice(RUNS)


def run(comm: Any, xp: Any, flags: str, folder: Path) -> list[np.ndarray]:
    """Train in a new folder.

    Return on rank 0 the losses, the gradients' norms and the arrays of each checkpoint.
    """
    if xp is not np:
        _check_snapshot(comm, xp)
    text = folder / "text.txt"
    run_dir = folder / "run"
    comm.on_root(lambda: text.write_text("to be or not to be, that is the question " * 4))
    words = f"{COMMON} {flags} --device {'cpu' if xp is np else 'cuda'}".replace(
        "TEXT", str(text)
    ).split()
    fit(parser.parse([*words, "--run-dir", str(run_dir)]), comm)
    if comm.rank:
        return []
    lines = map(json.loads, (run_dir / "metrics.jsonl").read_text().splitlines())
    seen = [np.array([(line["loss"], line["grad_norm"]) for line in lines])]
    for step in range(CHECKPOINT_STEPS, STEPS + 1, CHECKPOINT_STEPS):
        _, checkpoint = format.read(run_dir / "checkpoints" / naming.name_of(step))
        seen += [checkpoint.arrays[name] for name in sorted(checkpoint.arrays)]
    return seen


def _check_snapshot(comm: Any, xp: Any) -> None:
    """Copy an array between two changes. A short run's host waits too often to show a miss there."""
    snapshot = Snapshot(xp, comm.transport)
    x = xp.zeros(4, np.float32)
    copied = pinned.empty(xp, x.nbytes).view(x.dtype)
    x += np.float32(1)
    with snapshot.copying() as copy:
        copy(copied, x)
    snapshot.wait_before_change()
    x += np.float32(1)
    x.get()
    snapshot.waiter()()
    assert (copied == 1).all(), f"a snapshot expected ones, got {copied}"
