"""`hpcai torch`: run a PyTorch program over MPI, unchanged. It replaces torchrun and Gloo.

mpirun -n 4 hpcai torch train.py --epochs 3
mpirun -n 4 hpcai torch --compress int8 -m package.train
mpirun -n 4 hpcai torch nequip-train -cn config.yaml   # an installed command
mpirun -n 4 hpcai torch --check-resume train.py   # repeat while it exits with 85
mpirun -n 4 hpcai torch --compare gloo      # is it faster on these nodes?
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from hpcai.comm import Communicator, ase_world, job, run_command, votes
from hpcai.comm.launch import without_mpi
from hpcai.comm.launch.launcher import launch
from hpcai.common import commands, torch_options
from hpcai.common.text import one_line
from hpcai.common.torch_options import TorchOptions
from hpcai.errors import HpcaiError, LaunchError, UsageError
from hpcai.torch import frameworks, sharded
from hpcai.torch.backend import backends, encryption, start, versions
from hpcai.torch.frameworks import preemption
from hpcai.torch.gradients import every_model, shared_buckets
from hpcai.torch.gradients.compressed import by_name
from hpcai.torch.launcher import compare, cuda_as_cpu, ending, mpi_world, program, spawn, threads
from hpcai.torch.launcher.own_workers import OwnWorkers
from hpcai.torch.launcher.program import UserProgram

if TYPE_CHECKING:
    from hpcai.torch.resume_check.starts import ResumeCheck

NAME = "hpcai.torch"
RANK_0_PRINT_S = 1.0
"""How long the other ranks stay after an error at start-up, so that rank 0 can print it."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code.

    The program's own exceptions and exits pass through.
    """
    try:
        words = sys.argv[1:] if arguments is None else arguments
        options = torch_options.parse(words, __doc__, prints_help=launch().rank == 0)
        _refuse_torchrun()
        if options.threads:
            threads.ask_for(options.threads)
        ase_world.is_wanted = False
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
        user_program = world.on_all(lambda: UserProgram.of(options)) if options.program else None
        _prepare(world, options)
        check = _begin_check(world, options) if options.check_resume else None
    except HpcaiError as error:
        return run_command(NAME, functools.partial(_raise, error))
    if user_program is None:
        return run_command(NAME, lambda: compare.run(world))
    _run(world, user_program, options, check)
    return 0


def _raise(error: HpcaiError) -> None:
    """Raise the error; passed to `run_command`, which reports it and returns the exit code."""
    raise error


def _refuse_torchrun() -> None:
    """Raise LaunchError under torchrun, before its processes try to start MPI."""
    if without_mpi.is_torchrun_worker():
        ranks = os.environ.get("WORLD_SIZE", "1")
        raise LaunchError(
            "torchrun started this process, but hpcai needs an MPI launcher. Run: "
            f"{backends.command(int(ranks))}"
        )


def _prepare(world: Communicator, options: TorchOptions) -> None:
    """Check the options, and set the variables and the threads. Collective.

    Raises: HpcaiError, on all ranks.
    """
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


def _begin_check(world: Communicator, options: TorchOptions) -> ResumeCheck:
    """Load the check only on request, since each rank of each job would read its files."""
    from hpcai.torch.resume_check.starts import ResumeCheck

    return ResumeCheck(world, options)


def _run(
    world: Communicator, user_program: UserProgram, options: TorchOptions, check: ResumeCheck | None
) -> None:
    """Replace the backends, and run the program."""
    say = backends.say if world.rank == 0 else lambda text: None
    encryption.remove_unused_guards()
    job_has_gpu = votes.any_true(world, backends.has_gpu())
    backends.replace_all(options.backend, nccl_too=options.cuda_as_cpu, job_has_gpu=job_has_gpu)
    if job_has_gpu:
        program.tell_of_hidden_gpus(world)
    if options.cuda_as_cpu:
        cuda_as_cpu.install(world.split_by_node().size)
        say(
            "--cuda-as-cpu: tensors and models that the program puts on a GPU stay on the CPU. "
            "To train on GPUs, omit this option"
        )
    program.print_lines_at_once()
    program.warn_if_ranks_train_alone(world)
    program.name_straggler_at_exit(world)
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
        shared_buckets.install()
    if options.fsdp_prefetch:
        sharded.install_prefetch()
    if check:
        arguments = [*user_program.arguments, *check.restart_arguments]
        user_program = user_program._replace(arguments=arguments)
    frameworks.install()
    preemption.hold_signal(world, is_checking=bool(check))
    workers = OwnWorkers(world)
    with ending.supervised(workers.warn_at_end, may_go_on=commands.is_called_by_script()):
        mpi_world.arrange(options.mpi_world)
        spawn.install(world)
        with check.running() if check else contextlib.nullcontext():
            user_program.run()
    workers.has_returned = not check


if __name__ == "__main__":
    sys.exit(main())
