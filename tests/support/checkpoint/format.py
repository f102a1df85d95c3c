"""What checkpoint/test_format.py shares with other tests."""

import os

from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.train.checkpoints import resume
from hpcai.train.history import Progress
from hpcai.train.settings import TrainingSettings
from tests.support.train import planned
from tests.support.train.planned import load, new_replica

SMALL = [
    "--hidden",
    "16",
    "--checkpoint-steps",
    "3",
    "--compress",
    "int8",
    "--compress-smallest",
    "1",
]


def started(ranks, chosen, folder):
    """Where a run would begin."""

    def program(comm):
        mine = new_replica(
            chosen,
            load(chosen, comm),
            comm,
            resume.cut(TrainingSettings.of(chosen, comm.size), comm),
        )
        return (planned.restored(chosen, mine) or Progress()).step

    return threads.run(ranks, program)


def flipped(path, at):
    """One byte of a file, changed."""
    content = bytearray(path.read_bytes())
    content[at] ^= 1 << at % 8
    path.write_bytes(bytes(content))


def failing(monkeypatch, number, steps):
    """The writes of the last node at these steps fail."""
    real = LocalStore.write

    def write(self, name, file, content):
        if int(name[5:]) in steps and file in (naming.shard(0, 1), naming.shard(1, 2)):
            (self.folder / f".writing-{name}").mkdir(parents=True, exist_ok=True)
            (self.folder / f".writing-{name}" / file).write_bytes(bytes(content[:10]))
            raise OSError(number, os.strerror(number), file)
        real(self, name, file, content)

    monkeypatch.setattr(LocalStore, "write", write)
