"""Text from a language model, on all ranks: mpirun -n N python -m hpcai.generate CHECKPOINT --prompt TEXT"""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence

from hpcai.comm import job
from hpcai.comm.command import run_command
from hpcai.core.arguments import Parser, argument, number, whole
from hpcai.inference.complete import complete


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the text to standard output as it comes, and return the exit code."""
    return run_command("hpcai.generate", lambda: _generate(arguments))


def _generate(arguments: Sequence[str] | None) -> None:
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # for a terminal that lacks some characters
    comm = job.init()
    options = vars(comm.on_root(lambda: _parser().parse_args(arguments)))
    for piece in complete(options.pop("checkpoint"), options.pop("prompt"), **options):
        if comm.rank == 0:
            print(piece, end="", flush=True)
    if comm.rank == 0:
        print(flush=True)


def _parser() -> Parser:
    parser = Parser("hpcai.generate", __doc__)
    parser.add_argument("checkpoint", help="a run's folder, for its newest checkpoint, or one checkpoint (step-N)")
    parser.add_argument("--prompt", required=True, help="the text to continue")
    parser.add_argument("--most", type=argument(whole(1)), help="maximum number of new tokens (as many as fit into the context)")
    parser.add_argument("--temperature", type=argument(number(0)), default=0.0, help="0 takes the likeliest token; 1 draws (0)")
    parser.add_argument("--top-k", type=argument(whole()), default=0, help="draw only from the k likeliest tokens (all)")
    parser.add_argument(
        "--top-p", type=argument(number(above=0, most=1)), default=1.0, help="draw from the top p of probability (1)"
    )
    parser.add_argument("--seed", type=argument(whole()), default=0, help="seed of the draws (0)")
    parser.add_argument("--stop", action="append", default=[], help="end before this text; may be given several times")
    parser.add_argument("--mesh", default="", help="how ranks share the model, as in tp=2,pp=2 (tp=all ranks)")
    return parser


if __name__ == "__main__":
    sys.exit(main())
