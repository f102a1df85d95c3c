"""The folder of one run of a program, in which each of its starts notes facts."""

import json
import signal
from pathlib import Path
from typing import Any, NamedTuple

Facts = dict[str, list[Any]]

RANKS = 2
EPOCHS = 3
SAMPLES = 24
BATCH = 3


class Cell(NamedTuple):
    """One start on one rank. It is stopped after the step `stop`, unless that is 0."""

    folder: Path
    rank: int
    stop: int = 0

    @property
    def checkpoints(self) -> Path:
        return self.folder / "checkpoints"

    def note(self, name: str, *values: Any) -> None:
        """Append values to a fact of this rank."""
        with (self.folder / f"{self.rank}.jsonl").open("a") as file:
            print(json.dumps([name, values]), file=file)

    def preempt_at(self, step: int) -> None:
        if step == self.stop:
            signal.raise_signal(signal.SIGUSR1)


def facts_in(folder: Path) -> Facts:
    """Return what all starts have noted, with names such as "epoch 0 on rank 1"."""
    facts: Facts = {}
    for path in sorted(folder.glob("*.jsonl")):
        for name, values in map(json.loads, path.read_text().splitlines()):
            facts.setdefault(f"{name} on rank {path.stem}", []).extend(values)
    return facts
