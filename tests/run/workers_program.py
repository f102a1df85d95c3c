"""Signals a run's process group from outside, while it has children. Arguments: METHOD KIND."""

import hpcai  # isort: skip  # before multiprocessing, whose import it must notice

import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

NAMES = ("USR1", "TERM", "USR2")


def signal_group(name: str) -> None:
    command = ["bash", "-c", f"kill -{name} -- -{os.getpid()}"]
    subprocess.run(command, start_new_session=True, check=True)


def echo(connection: Any) -> None:
    while True:
        connection.send(connection.recv())


def from_process(context: Any) -> Iterator[int]:
    ours, theirs = context.Pipe()
    context.Process(target=echo, args=[theirs]).start()
    theirs.close()
    for number in range(100):
        ours.send(number)
        yield ours.recv()


def from_loader(context: Any) -> Iterator[Any]:
    from torch.utils.data import DataLoader

    options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": context}
    return iter(DataLoader(range(100), **options))


if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    start = from_loader if sys.argv[2] == "loader" else from_process
    before = start(context)
    next(before)
    with hpcai.Run("run", signals=NAMES, quiet=True) as run:
        within = start(context)
        next(within)
        for _ in run.steps(9):
            starting = context.Process(target=signal.sigwait, args=[[]])
            starting.start()
            signal_group("USR1")
            starting.terminate()
            starting.join()
            assert starting.exitcode == -signal.SIGTERM
            for name in (*NAMES, "ALRM", "INT"):
                signal_group(name)
            print([int(next(before) + next(within)) for _ in range(5)])
