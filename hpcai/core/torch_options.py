"""The options of `hpcai torch`. `hpcai submit` checks them too, without importing PyTorch."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass

from hpcai.core import program_files
from hpcai.core.arguments import Parser, integer
from hpcai.core.options import option, positional

MAX_THREADS = 4096
TORCHRUN_OPTIONS = ("--nproc", "--nnodes", "--standalone", "--rdzv", "--master", "--node-rank")


@dataclass(frozen=True, kw_only=True)
class TorchOptions:
    """The options of hpcai.torch."""

    is_module: bool = option(False, "the program is a module, as for python -m", flags=["-m"])
    no_python: bool = option(
        False,
        "the program is an installed command, as for torchrun; without this option a file of "
        "that name comes first",
        old_flags=["--no_python"],
    )
    mpi_world: str = option(
        "auto",
        "who sees all ranks in mpi4py's COMM_WORLD. auto: whoever imports mpi4py, except ASE and "
        "DeePMD-kit; all: these too; self: nobody, as under torchrun",
        choices=("auto", "all", "self"),
    )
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
    def program(self) -> Sequence[str]:
        """The program's name and its arguments; empty with --compare."""
        return self.words[1:] if list(self.words[:1]) == ["--"] else self.words


def parse(arguments: Sequence[str], description: str | None, prints_help: bool) -> TorchOptions:
    """Return the options, or exit after --help. Raises: UsageError."""
    parser = Parser("hpcai.torch", description, TorchOptions)
    parser.usage = f"{parser.prog} [OPTIONS] (PROGRAM.py | COMMAND | -m MODULE) [ARGUMENTS]"
    if not prints_help:
        parser.print_help = lambda file=None: None  # type: ignore[method-assign]
    parsed, unknown = parser.parse_known_args(arguments)
    if unknown and unknown[0].replace("_", "-").startswith(TORCHRUN_OPTIONS):
        parser.error(
            f"{unknown[0]} is an option of torchrun: omit it, and give the number of ranks to "
            "mpirun -n, or to hpcai submit --ranks-per-node"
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
    if options.no_python and options.is_module:
        parser.error("expected either --no-python or -m")
    if options.program:
        program_files.check_words(options.program[0], options.is_module, options.program[1:])
    return options
