"""A server whose engine computes next to nothing: `python -m tests.tools.serve.standin CHECKPOINT ...`,
with the options of hpcai.serve.

CHECKPOINT is a file whose text is the version; `rows` in its name makes it a model of rows. The
text that follows a prompt is a function of prompt and seed, so that clients notice the answer to
another one.
"""

import sys
import time
import zlib
from pathlib import Path
from typing import NamedTuple

import numpy as np

import hpcai
from hpcai.comm.jobs.command import run_command
from hpcai.data.language.text import BYTES
from hpcai.errors import CheckpointError, RankFailed, UsageError
from hpcai.tools.inference import columns
from hpcai.tools.inference.row_engine import RowEngine, RowModel, tensor_metadata
from hpcai.tools.serve import server, settings
from hpcai.tools.serve.loop import ServedModel
from hpcai.tools.serve.texts import LanguageModel

CONTEXT = 4096
SLOTS = 16
STEP_S = 0.002
LOST = "a rank is lost"
"""The prompt with which the engine finds that."""


class Request(NamedTuple):
    prompt: tuple[int, ...]
    max_tokens: int
    seed: int
    version: str = ""


class TokenOutput(NamedTuple):
    id: int
    token: int
    ended: str
    logprob: float
    likeliest: tuple = ()


def letter(prompt, seed, i):
    """What stands at place i of the text that follows."""
    return 97 + zlib.crc32(bytes(prompt) + f"{seed} {i}".encode()) % 26


def expected(prompt, seed, max_tokens):
    return bytes(letter(prompt.encode(), seed, i) for i in range(max_tokens)).decode()


class Engine:
    """Takes SLOTS requests at once, and a moment for each step, in which all ranks of the mesh have
    to meet.
    """

    def __init__(self, mesh):
        self.mesh = mesh
        self.requests = {}
        self.met = np.zeros(1, np.int64)

    @property
    def busy(self):
        return bool(self.requests)

    @property
    def used(self):
        return sum(generated for _, generated in self.requests.values()) + len(self.requests)

    @property
    def free(self):
        return SLOTS * CONTEXT - self.used

    def submit(self, id, request):
        if 0 in request.prompt:
            raise UsageError("this engine takes no zeros")
        if bytes(request.prompt) == LOST.encode():
            raise RankFailed("rank 7 ended")
        self.requests[id] = (request, 0)

    def cancel(self, id):
        self.requests.pop(id, None)

    def step(self):
        time.sleep(STEP_S)
        self.mesh.world.allreduce(self.met)
        outputs = []
        for id, (request, generated) in list(self.requests.items())[:SLOTS]:
            ended = "length" if generated + 1 == request.max_tokens else ""
            outputs.append(
                TokenOutput(id, letter(request.prompt, request.seed, generated), ended, -1.5)
            )
            self.requests[id] = (request, generated + 1)
            if ended:
                self.cancel(id)
        return outputs


def strange(inputs):
    """What the model has not seen: the number 6.5."""
    unseen = [str(number) for number in inputs["input"].flat if number == 6.5]
    return {"input": unseen} if unseen else {}


def load(path, mesh):
    text = Path(path).read_text().strip()
    if "broken" in text:
        raise CheckpointError(f"{path} is damaged")
    if "rows" in path:
        read, inputs = columns.input_reader({"shape": [3]})
        about = RowModel(
            "rows",
            text,
            read,
            inputs,
            [tensor_metadata("double", "FP32", -1, 3)],
            ["a", "b"],
            strange,
        )
        return ServedModel(RowEngine(lambda x: {"double": 2 * x.astype(np.float32)}), about, inputs)

    def ask(prompt, max_tokens, body, seed):
        return Request(prompt, max_tokens, seed)

    return ServedModel(
        Engine(mesh),
        LanguageModel("standin", text, BYTES, CONTEXT, ask),
        CONTEXT + ("longer" in text),
    )


def main():
    comm = hpcai.init()

    def serve():
        options = comm.on_root(lambda: settings.read(sys.argv[1:]))
        server.serve(comm, options, lambda: newest(options.checkpoint), load)

    return run_command("hpcai.serve", serve)


def newest(path):
    """The file itself, or the last by name of a folder."""
    return str(max(Path(path).iterdir()) if Path(path).is_dir() else path)


if __name__ == "__main__":
    sys.exit(main())
