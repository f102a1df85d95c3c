"""`hpcai torch`: run a PyTorch program over MPI, unchanged. It replaces torchrun and Gloo.

mpirun -n 4 hpcai torch train.py --epochs 3
mpirun -n 4 hpcai torch --compress int8 -m package.train
mpirun -n 4 hpcai torch --compare gloo      # is it faster on these nodes?
"""

from __future__ import annotations

import argparse
import functools
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass

from hpcai.comm import Communicator, job, run_command, votes
from hpcai.comm.launch.launcher import launch
from hpcai.core import commands
from hpcai.core.arguments import Parser, integer
from hpcai.core.options import option, positional
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError, LaunchError, UsageError
from hpcai.reduce import has_made_reducer
from hpcai.torch import sharded
from hpcai.torch.backend import backends, encryption, start, versions
from hpcai.torch.frameworks import preemption
from hpcai.torch.gradients import by_default, every_model
from hpcai.torch.gradients.compressed import by_name
from hpcai.torch.launcher import compare, cuda_as_cpu, ending, program, spawn, threads
from hpcai.torch.launcher.program import UserProgram

NAME = "hpcai.torch"
RANK_0_PRINT_S = 1.0
"""How long the other ranks stay after an error at start-up, so that rank 0 can print it."""
MAX_THREADS = 4096
TORCHRUN_OPTIONS = ("--nproc", "--nnodes", "--standalone", "--rdzv", "--master", "--node-rank")


@dataclass(frozen=True, kw_only=True)
class TorchOptions:
    """The options of hpcai.torch."""

    is_module: bool = option(False, "the program is a module, as for python -m", flags=["-m"])
    compress: str | None = option(
        None,
        "compress the gradients of every DDP and FSDP2 model: auto, bf16, int8, topk:0.01 ...",
        metavar="NAME",
    )
    symmetric: bool = option(
        False,
        "make DDP's gradients views of its buckets in shared memory, which saves a copy; the "
        "program must not use a gradient after the next backward pass, or in a forked child",
    )
    private_buckets: bool = option(
        False, "keep DDP's buckets out of the memory that a node's ranks share"
    )
    fsdp_prefetch: bool = option(
        False,
        "gather FSDP2's next block while one computes a forward pass. The program promises that it "
        "changes no weights during that pass, and that all ranks define and call the same blocks "
        "in the same order",
    )
    threads: int | None = option(
        None,
        "threads of each rank (default: OMP_NUM_THREADS, or the rank's cores)",
        integer(1, MAX_THREADS),
        metavar="N",
    )
    pass_local_rank: bool = option(
        False, "pass --local_rank=N to the program, as torch.distributed.launch did"
    )
    no_local_rank: bool = option(
        False, "leave the program's option --local_rank at its default, as torchrun does"
    )
    cuda_as_cpu: bool = option(False, 'run a program that names "cuda" and "nccl" on CPUs')
    backend: str = option(
        "hpcai", "gloo runs the program over Gloo, to compare with", choices=("hpcai", "gloo")
    )
    compare: str | None = option(
        None,
        "run no program; time all-reduces and a DDP step over both backends",
        choices=("gloo",),
    )
    words: Sequence[str] = positional(argparse.SUPPRESS, nargs=argparse.REMAINDER)

    @property
    def program(self) -> UserProgram | None:
        """The program to run, with its arguments; None with --compare."""
        words = list(self.words)
        if words[:1] == ["--"]:
            del words[0]
        return UserProgram(words[0], self.is_module, words[1:]) if words else None


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code.

    The program's own exceptions and exits pass through.
    """
    try:
        options = _parse(sys.argv[1:] if arguments is None else arguments)
        _refuse_torchrun()
        if options.threads:
            threads.ask_for(options.threads)
        world = start.all_ranks()
    except HpcaiError as error:
        if job.is_part():
            # rank 0 of this program prints, and the other programs must not wait for it
            return run_command(NAME, functools.partial(_raise, error))
        if launch().rank or os.environ.get("LOCAL_RANK", "0") != "0":
            # the launcher ends all ranks when the first has ended, so let rank 0 print
            time.sleep(RANK_0_PRINT_S)
        else:
            print(f"{NAME}: error: {one_line(error)}", file=sys.stderr, flush=True)
        return error.exit_code
    try:
        _prepare(world, options)
    except HpcaiError as error:
        return run_command(NAME, functools.partial(_raise, error))
    if options.program is None:
        return run_command(NAME, lambda: compare.run(world))
    _run(world, options.program, options)
    return 0


def _raise(error: HpcaiError) -> None:
    """Raise the error; passed to `run_command`, which reports it and returns the exit code."""
    raise error


def _parse(arguments: Sequence[str]) -> TorchOptions:
    """Return the options. With --help, rank 0 prints the help. Raises: UsageError."""
    parser = Parser(NAME, __doc__, TorchOptions)
    parser.usage = f"{parser.prog} [OPTIONS] (PROGRAM.py | -m MODULE) [ARGUMENTS]"
    if launch().rank:  # only rank 0 prints the help
        parser.print_help = lambda file=None: None  # type: ignore[method-assign]
    parsed, unknown = parser.parse_known_args(arguments)
    if unknown and unknown[0].replace("_", "-").startswith(TORCHRUN_OPTIONS):
        parser.error(
            f"{unknown[0]} is an option of torchrun: omit it, and give the number of ranks to "
            "mpirun -n"
        )
    if unknown:
        parser.error(f"unrecognized argument: {unknown[0]}{parser.suggest_option(unknown[0])}")
    options = parser.to_options(parsed)
    if bool(options.program) == bool(options.compare):
        parser.error("expected either a program or --compare gloo")
    if (options.compress or options.symmetric) and (options.compare or options.backend != "hpcai"):
        parser.error("--compress and --symmetric need a program that runs over hpcai")
    if options.fsdp_prefetch and (options.compare or options.backend != "hpcai"):
        parser.error("--fsdp-prefetch needs a program that runs over hpcai")
    if options.private_buckets and (options.compress or options.symmetric):
        parser.error("--compress and --symmetric share DDP's buckets: omit --private-buckets")
    if options.pass_local_rank and options.no_local_rank:
        parser.error("expected either --pass-local-rank or --no-local-rank")
    return options


def _refuse_torchrun() -> None:
    """Raise LaunchError under torchrun, before its processes try to start MPI."""
    if "TORCHELASTIC_RUN_ID" in os.environ:
        ranks = os.environ.get("WORLD_SIZE", "1")
        raise LaunchError(
            "torchrun started this process, but hpcai needs an MPI launcher. Run: "
            f"{backends.command(int(ranks))}"
        )


def _prepare(world: Communicator, options: TorchOptions) -> None:
    """Check the options, and set the variables and the threads. Collective.

    Raises: HpcaiError, on all ranks.
    """
    if options.program:
        world.on_all(options.program.check)
    if options.compress is not None:
        # Called only to raise UsageError for an unknown name, before the program starts.
        by_name(options.compress, world.size)
    if options.cuda_as_cpu and votes.any_true(world, backends.has_gpu()):
        raise UsageError(
            "--cuda-as-cpu expected nodes without a GPU, but PyTorch finds one: set "
            "CUDA_VISIBLE_DEVICES= to hide it"
        )
    versions.check(world)
    program.set_variables(world)
    for line in threads.apply(world):
        if world.rank == 0:
            backends.say(line)


def _run(world: Communicator, user_program: UserProgram, options: TorchOptions) -> None:
    """Replace the backends, and run the program."""
    say = backends.say if world.rank == 0 else lambda text: None
    encryption.remove_unused_guards()
    job_has_gpu = votes.any_true(world, backends.has_gpu())
    backends.replace_all(options.backend, nccl_too=options.cuda_as_cpu, job_has_gpu=job_has_gpu)
    if options.cuda_as_cpu:
        cuda_as_cpu.install(world.split_by_node().size)
        say(
            "--cuda-as-cpu: tensors and models that the program puts on a GPU stay on the CPU. "
            "To train on GPUs, omit this option"
        )
    program.print_lines_at_once()
    program.warn_if_ranks_train_alone(world)
    local_rank_flag = "" if options.no_local_rank else user_program.local_rank_option()
    if options.pass_local_rank:
        local_rank_flag = local_rank_flag or "--local_rank"
        arguments = [f"{local_rank_flag}={os.environ['LOCAL_RANK']}", *user_program.arguments]
        user_program = user_program._replace(arguments=arguments)
    elif local_rank_flag:
        program.pass_local_rank_to_parsers(local_rank_flag)
    if local_rank_flag:
        say(
            f"each rank's program gets {local_rank_flag}=N, its number on the node, as from "
            "torch.distributed.launch. If it needs the option's default, as under torchrun, put "
            "--no-local-rank before the program"
        )
    if options.compress or options.symmetric:
        every_model.install(options.compress or "none", options.symmetric, say)
    if not options.private_buckets:
        by_default.install()
    if options.fsdp_prefetch:
        sharded.install_prefetch()
    preemption.install()
    preemption.hold_signal(world)
    with ending.supervised(may_go_on=commands.is_called_by_script()):
        spawn.install(world)
        user_program.run()
    if not (backends.has_made_group() or has_made_reducer()):
        say(
            "warning: the program never used the hpcai backend: the ranks made no process group, "
            "so PyTorch exchanged nothing between them. If you gave hpcai torch a training "
            "script, call init_process_group() in it. If you gave it a launcher such as torchrun, "
            "give it the training script instead"
        )


if __name__ == "__main__":
    sys.exit(main())
