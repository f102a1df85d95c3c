"""`hpcai torch`: runs a PyTorch program over MPI, unchanged. It replaces torchrun and Gloo.

mpirun -n 4 hpcai torch train.py --epochs 3
mpirun -n 4 hpcai torch --compress int8 -m package.train
mpirun -n 4 hpcai torch --compare gloo      # is it faster on these nodes?
"""

from __future__ import annotations

import argparse
import atexit
import functools
import os
import sys
import time
from collections.abc import Sequence

from hpcai.comm import job, votes
from hpcai.comm.command import run_command
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch.launcher import launch
from hpcai.core.arguments import Parser, argument, integer
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError, LaunchError, UsageError
from hpcai.torch import (
    backends,
    compare,
    cuda_as_cpu,
    ending,
    program,
    spawn,
    start,
    threads,
    versions,
)
from hpcai.torch.compressed import by_name
from hpcai.torch.program import UserProgram

NAME = "hpcai.torch"
MOST_THREADS = 4096
TORCHRUN_OPTIONS = ("--nproc", "--nnodes", "--standalone", "--rdzv", "--master", "--node-rank")
UNUSED_HOOK = (
    "warning: --compress and --symmetric had no effect: the program made no "
    "DistributedDataParallel over hpcai"
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: the command line's), and return the exit code.

    The program's own exceptions and exits pass through.
    """
    try:
        options = _parse(sys.argv[1:] if arguments is None else arguments)
        _refuse_torchrun()
        world = start.all_ranks()
    except HpcaiError as error:
        if job.is_part():
            # rank 0 of this program prints, and the other programs must not wait for it
            return run_command(NAME, functools.partial(_raise, error))
        if launch().rank or os.environ.get("LOCAL_RANK", "0") != "0":
            # the launcher ends all ranks when the first has ended, so let rank 0 print
            time.sleep(1.0)
        else:
            print(f"{NAME}: error: {one_line(error)}", file=sys.stderr, flush=True)
        return error.exit_code
    try:
        _prepare(world, options)
    except HpcaiError as error:
        return run_command(NAME, functools.partial(_raise, error))
    if options.compare:
        return run_command(NAME, lambda: compare.run(world))
    _run(world, options)
    return 0


def _raise(error: HpcaiError) -> None:
    raise error


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Return the options, with the program as `program`. With --help, rank 0 prints the help.

    Raises: UsageError.
    """
    parser = Parser(NAME, __doc__)
    parser.usage = f"{parser.prog} [OPTIONS] (PROGRAM.py | -m MODULE) [ARGUMENTS]"
    add = parser.add_argument
    add(
        "-m",
        dest="is_module",
        action="store_true",
        help="the program is a module, as for python -m",
    )
    add(
        "--compress",
        metavar="NAME",
        help="compress the gradients of every DDP model: bf16, int8, topk:0.01, powersgd:4 ...",
    )
    add(
        "--symmetric",
        action="store_true",
        help="keep the gradients of every DDP model in memory that a node's ranks share",
    )
    add(
        "--threads",
        type=argument(integer(1, MOST_THREADS)),
        metavar="N",
        help="default: OMP_NUM_THREADS, or the rank's cores",
    )
    add(
        "--pass-local-rank",
        action="store_true",
        help="pass --local_rank=N to the program, as torch.distributed.launch did",
    )
    add(
        "--cuda-as-cpu",
        action="store_true",
        help='run a program that names "cuda" and "nccl" on CPUs',
    )
    add(
        "--backend",
        choices=("hpcai", "gloo"),
        default="hpcai",
        help="gloo runs the program over Gloo, to compare with",
    )
    add(
        "--compare",
        choices=("gloo",),
        help="run no program; time all-reduces and a DDP step over both backends",
    )
    add("words", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    if launch().rank:
        parser.print_help = lambda file=None: None  # type: ignore[method-assign]
    options, unknown = parser.parse_known_args(arguments)
    if unknown and unknown[0].replace("_", "-").startswith(TORCHRUN_OPTIONS):
        parser.error(
            f"{unknown[0]} is an option of torchrun: omit it, and give the number of ranks to "
            "mpirun -n"
        )
    if unknown:
        parser.error(f"unrecognized argument: {unknown[0]}{parser.suggest_option(unknown[0])}")
    words = options.words[options.words[:1] == ["--"] :]
    if bool(words) == bool(options.compare):
        parser.error("expected either a program or --compare gloo")
    if (options.compress or options.symmetric) and (options.compare or options.backend != "hpcai"):
        parser.error("--compress and --symmetric need a program that runs over hpcai")
    options.program = UserProgram(words[0], options.is_module, words[1:]) if words else None
    return options


def _refuse_torchrun() -> None:
    """Raise LaunchError under torchrun, before its processes try to start MPI."""
    if "TORCHELASTIC_RUN_ID" in os.environ:
        ranks = os.environ.get("WORLD_SIZE", "1")
        raise LaunchError(
            f"torchrun started this process, but MPI must: {backends.command(int(ranks))}"
        )


def _prepare(world: Communicator, options: argparse.Namespace) -> None:
    """Check the options, and set the variables and the threads. Collective.

    Raises: HpcaiError, on all ranks.
    """
    if options.program:
        world.on_all(options.program.check)
    if options.compress is not None:
        by_name(options.compress, world.size)
    if options.cuda_as_cpu and votes.any_true(world, backends.has_gpu()):
        raise UsageError(
            "--cuda-as-cpu expected nodes without a GPU, but PyTorch finds one: set "
            "CUDA_VISIBLE_DEVICES= to hide it"
        )
    versions.check(world)
    program.set_variables(world)
    planned = threads.apply(world, int(os.environ["GROUP_RANK"]), options.threads or 0)
    if world.rank == 0:
        backends.say(planned.summary)
        for warning in planned.warnings:
            backends.say(f"warning: {warning}")


def _run(world: Communicator, options: argparse.Namespace) -> None:
    """Replace the backends, and run the program."""
    say = backends.say if world.rank == 0 else lambda text: None
    user_program: UserProgram = options.program
    backends.replace_all(options.backend, nccl_too=options.cuda_as_cpu)
    if options.cuda_as_cpu:
        cuda_as_cpu.install(world.split_by_node().size)
        say("tensors and models that the program puts on a GPU stay on the CPU")
    program.print_lines_at_once()
    program.warn_if_ranks_train_alone(world)
    option = user_program.local_rank_option()
    if options.pass_local_rank:
        option = option or "--local_rank"
        user_program = user_program._replace(
            arguments=[f"{option}={os.environ['LOCAL_RANK']}", *user_program.arguments]
        )
    elif option:
        program.pass_local_rank_to_parsers(option)
    if option:
        say(f"each rank's program gets {option}, as from torch.distributed.launch")
    if options.compress or options.symmetric:
        has_hooked = program.hook_every_model(options.compress or "none", options.symmetric)
        atexit.register(lambda: has_hooked() or say(UNUSED_HOOK))
    if options.compress not in (None, "none"):
        say(
            f"DDP models compress gradients with {options.compress}; the program's checkpoints do "
            "not hold the residuals"
        )
    with ending.supervised():
        spawn.install(world)
        user_program.run()
    if not backends.has_made_group():
        say(
            "warning: hpcai carried nothing: the ranks made no process group, and processes that "
            "they start use Gloo"
        )


if __name__ == "__main__":
    sys.exit(main())
