"""Jobs of several ranks that live at the same time and work in turn.

An idle job sleeps in a read of its socket.
"""

from __future__ import annotations

import socket
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path

START_S = 120.0
ANSWER_S = 600.0


class Job(AbstractContextManager["Job"]):
    """A job, and a socket to each of its ranks.

    The socket's address is appended to the command. The ranks run `answer_lines` on it.
    """

    def __init__(
        self,
        command: list[str],
        ranks: int,
        environment: Mapping[str, str],
        folder: Path | None = None,
        start_s: float = START_S,
    ):
        self._folder = tempfile.TemporaryDirectory(prefix="bench-")
        address = f"{self._folder.name}/socket"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(address)
            listener.listen(ranks)
            listener.settimeout(start_s)
            self._process = subprocess.Popen(
                [*command, address], env=dict(environment), cwd=folder, stdin=subprocess.DEVNULL
            )
            try:
                self._ranks = [listener.accept()[0] for _ in range(ranks)]
            except TimeoutError:
                self._process.terminate()
                raise TimeoutError(
                    f"no answer in {start_s:.0f} s from the ranks of {' '.join(command)}"
                ) from None
        self.limit(ANSWER_S)
        self._files = [rank.makefile("r") for rank in self._ranks]

    def limit(self, answer_s: float) -> None:
        """Limit the time of each answer."""
        for rank in self._ranks:
            rank.settimeout(answer_s)

    def ask(self, line: str) -> list[str]:
        """Send a line to all ranks; returns their answers.

        Raises: ConnectionError if a rank has ended, TimeoutError.
        """
        for rank in self._ranks:
            rank.sendall(f"{line}\n".encode())
        answers = [file.readline() for file in self._files]
        if not all(answers):
            raise ConnectionError(f"a rank ended, asked for: {line}")
        return [answer.rstrip("\n") for answer in answers]

    def __exit__(self, error: object, *_: object) -> None:
        """Close the sockets, at which the ranks end; after an error end them."""
        if error is not None:
            self._process.terminate()
        for file, rank in zip(self._files, self._ranks, strict=True):
            file.close()
            rank.close()
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._folder.cleanup()


def answer_lines(address: str, answer: Callable[[str], str]) -> None:
    """Answer each line that comes from the job's starter, until it closes the socket."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        with connection.makefile("r") as lines:
            for line in lines:
                connection.sendall(f"{answer(line.strip())}\n".encode())
