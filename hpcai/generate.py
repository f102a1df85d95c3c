"""Text from a language model, on all ranks: mpirun -n N hpcai generate CHECKPOINT --prompt TEXT, or
--chat
"""

from __future__ import annotations

import io
import os
import select
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from hpcai.comm import job
from hpcai.comm.command import asks_help, run_command
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch.launcher import launch
from hpcai.core.arguments import Parser, argument, integer, number
from hpcai.inference import weights
from hpcai.inference.complete import TextGenerator
from hpcai.inference.scheduler import MAX_GUESSES, SPECULATE_HELP

INPUT_POLL_S = 0.5
"""The interval at which the ranks meet while rank 0 waits for a line, so that the wait is no stall.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the text to standard output as it comes, and return the exit code."""
    if asks_help(sys.argv[1:] if arguments is None else arguments):
        if launch().rank == 0:
            _parser().print_help()
        return 0
    return run_command("hpcai.generate", lambda: _generate(arguments))


def _generate(arguments: Sequence[str] | None) -> None:
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # for a terminal that lacks some characters
    comm = job.init()
    options = comm.on_root(lambda: _read_options(arguments))
    prompt, chat, system = (options.pop(name) for name in ("prompt", "chat", "system"))
    generator = TextGenerator(
        options.pop("checkpoint"), comm, *map(options.pop, ("mesh", "quantize", "speculate"))
    )
    if not chat:
        _write(comm, generator.stream(prompt, **options))
        return
    _ = generator.template  # refuses a model without a template before the first question
    messages = [] if system is None else [{"role": "system", "content": system}]
    for question in _questions(comm) if prompt is None else [prompt]:
        messages.append({"role": "user", "content": question})
        messages.append(
            {"role": "assistant", "content": _write(comm, generator.stream(messages, **options))}
        )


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
    ended = False
    while unread or not ended:
        if comm.rank == 0 and not unread:
            print("> ", end="", file=sys.stderr, flush=True)
        while b"\n" not in unread and not ended:
            more = comm.on_root(_read_input)
            unread = unread + (more or b"")
            ended = more == b""
        line, _, unread = unread.partition(b"\n")
        if question := line.decode(errors="replace").strip():
            yield question
    if comm.rank == 0:
        print(file=sys.stderr)


def _read_input() -> bytes | None:
    """Return the next bytes of standard input: empty at its end, None if nothing came in time."""
    if sys.stdin is None:
        return b""
    return (
        os.read(sys.stdin.fileno(), 1 << 16)
        if select.select([sys.stdin], [], [], INPUT_POLL_S)[0]
        else None
    )


def _read_options(arguments: Sequence[str] | None) -> dict[str, Any]:
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.prompt is None and not options.chat:
        parser.error("one of these arguments is required: --prompt, --chat")
    if options.system is not None and not options.chat:
        parser.error("--system needs --chat")
    return vars(options)


def _parser() -> Parser:
    parser = Parser("hpcai.generate", __doc__)
    parser.add_argument(
        "checkpoint", help="a run's folder, for its newest checkpoint, or one checkpoint (step-N)"
    )
    parser.add_argument("--prompt", help="the text to continue; with --chat, the only question")
    parser.add_argument(
        "--chat",
        action="store_true",
        help="answer as an assistant: to --prompt, or to each line of the input",
    )
    parser.add_argument(
        "--system", metavar="TEXT", help="with --chat: the instruction that begins the conversation"
    )
    parser.add_argument(
        "--most",
        type=argument(integer(min=1)),
        help="maximum number of new tokens (as many as fit into the context)",
    )
    parser.add_argument(
        "--temperature",
        type=argument(number(0)),
        default=0.0,
        help="0 takes the likeliest token; 1 draws (0)",
    )
    parser.add_argument(
        "--top-k",
        type=argument(integer()),
        default=0,
        help="draw only from the k likeliest tokens (all)",
    )
    parser.add_argument(
        "--top-p",
        type=argument(number(min=0, max=1)),
        default=1.0,
        help="draw from the top p of probability (1)",
    )
    parser.add_argument("--seed", type=argument(integer()), default=0, help="seed of the draws (0)")
    parser.add_argument(
        "--stop",
        action="append",
        default=[],
        help="end before this text; may be given several times",
    )
    parser.add_argument(
        "--mesh", default="", help="how ranks share the model, as in tp=2,pp=2 (the largest tp)"
    )
    parser.add_argument("--quantize", choices=list(weights.BITS), default="", help=weights.HELP)
    parser.add_argument(
        "--speculate",
        type=argument(integer(0, MAX_GUESSES)),
        default=0,
        help=f"{SPECULATE_HELP} (0)",
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())
