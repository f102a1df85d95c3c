"""`hpcai generate`: text from a language model, on all ranks.

mpirun -n N hpcai generate CHECKPOINT --prompt TEXT
mpirun -n N hpcai generate CHECKPOINT --chat
"""

from __future__ import annotations

import io
import os
import select
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from hpcai.comm import Communicator, asks_help, computing, job, run_command
from hpcai.comm.launch.launcher import launch
from hpcai.common.arguments import Parser, integer, number
from hpcai.common.options import option, positional
from hpcai.tools.inference import weights
from hpcai.tools.inference.complete import TextGenerator
from hpcai.tools.inference.scheduler import MAX_GUESSES, SPECULATE_HELP

INPUT_POLL_S = 0.5
"""How often the ranks meet while rank 0 waits for a line, so that the wait is not a stall."""


@dataclass(frozen=True, kw_only=True)
class GenerateOptions:
    """The options of hpcai.generate."""

    checkpoint: str = positional(
        "a run's folder, for its newest checkpoint, or one checkpoint (step-N)"
    )
    prompt: str | None = option(None, "the text to continue; with --chat, the only question")
    chat: bool = option(False, "answer as an assistant: to --prompt, or to each line of the input")
    system: str | None = option(None, "with --chat: the system prompt", metavar="TEXT")
    max_tokens: int | None = option(
        None,
        "maximum number of new tokens (default: as many as fit into the context)",
        integer(min=1),
    )
    temperature: float = option(0.0, "0 takes the likeliest token; 1 samples", number(min=0))
    top_k: int = option(0, "sample only from the k likeliest tokens (default: all)", integer())
    top_p: float = option(1.0, "sample from the top p of probability", number(min=0, max=1))
    seed: int = option(0, "seed of the sampling", integer())
    stop: Sequence[str] = option((), "end before this text; may be repeated", action="append")
    mesh: str = option("", "how ranks share the model, as in tp=2,pp=2 (default: the largest tp)")
    quantize: str = option("", weights.HELP, choices=list(weights.BITS))
    speculate: int = option(0, SPECULATE_HELP, integer(0, MAX_GUESSES))


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the text to standard output as it comes, and return the exit code."""
    if asks_help(sys.argv[1:] if arguments is None else arguments):
        if launch().rank == 0:
            _parser().print_help()
        return 0
    return run_command("hpcai.generate", lambda: _generate(arguments))


def _generate(arguments: Sequence[str] | None) -> None:
    """Continue the prompt, or with --chat answer each question in turn. Collective."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # for a terminal that lacks some characters
    comm = job.init()
    options = comm.on_root(lambda: _read_options(arguments))
    generator = TextGenerator(
        options.checkpoint, comm, options.mesh, options.quantize, options.speculate
    )

    def answer(prompt: Any) -> str:
        """Generate the reply to a text or to chat messages, print it as it comes, and return it."""
        pieces = generator.stream(
            prompt,
            max_tokens=options.max_tokens,
            temperature=options.temperature,
            top_k=options.top_k,
            top_p=options.top_p,
            seed=options.seed,
            stop=options.stop,
        )
        with computing.extending_waits(comm):
            return _write(comm, pieces)

    if not options.chat:
        answer(options.prompt)
        return
    _ = generator.template  # refuses a model without a template before the first question
    messages = []
    if options.system is not None:
        messages.append({"role": "system", "content": options.system})
    questions = _questions(comm) if options.prompt is None else [options.prompt]
    for question in questions:
        messages.append({"role": "user", "content": question})
        reply = answer(messages)
        messages.append({"role": "assistant", "content": reply})


def _write(comm: Communicator, pieces: Iterable[str]) -> str:
    """Print the pieces on rank 0 as they come, and return their text."""
    text = ""
    for piece in pieces:
        text += piece
        if comm.rank == 0:
            print(piece, end="", flush=True)
    if comm.rank == 0:
        print(flush=True)
    return text


def _questions(comm: Communicator) -> Iterator[str]:
    """Yield the lines of rank 0's standard input on all ranks, except empty lines. Collective."""
    unread = b""
    is_at_end = False
    while unread or not is_at_end:
        if comm.rank == 0 and not unread:
            print("> ", end="", file=sys.stderr, flush=True)
        while b"\n" not in unread and not is_at_end:
            new_bytes = comm.on_root(_read_input)
            unread = unread + (new_bytes or b"")
            is_at_end = new_bytes == b""
        line, _, unread = unread.partition(b"\n")
        if question := line.decode(errors="replace").strip():
            yield question
    if comm.rank == 0:
        print(file=sys.stderr)


def _read_input() -> bytes | None:
    """Return the next bytes of standard input: empty at its end, None if nothing came in time."""
    if sys.stdin is None:
        return b""
    readable, _, _ = select.select([sys.stdin], [], [], INPUT_POLL_S)
    if not readable:
        return None
    return os.read(sys.stdin.fileno(), 1 << 16)


def _read_options(arguments: Sequence[str] | None) -> GenerateOptions:
    parser = _parser()
    options = parser.parse(arguments)
    if options.prompt is None and not options.chat:
        parser.error("one of these arguments is required: --prompt, --chat")
    if options.system is not None and not options.chat:
        parser.error("--system needs --chat")
    return options


def _parser() -> Parser[GenerateOptions]:
    return Parser("hpcai.generate", __doc__, GenerateOptions)
