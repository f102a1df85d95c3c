"""The options of `hpcai torch`. `hpcai submit` checks them too, without importing PyTorch."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from hpcai.common import program_files
from hpcai.common.arguments import Parser, integer
from hpcai.common.options import flag, option, positional
from hpcai.errors import UsageError

MAX_THREADS = 4096
TORCHRUN_OPTIONS = ("--nproc", "--nnodes", "--standalone", "--rdzv", "--master", "--node-rank")

MAX_CHECKED_STEPS = 50_000
"""For --check-at and --check-steps. Each rank holds 1 KB for each step."""

PLACEHOLDER = "{checkpoint}"
"""In --restart-args it stands for the newest checkpoint."""

SAVE_SIGNALS = ("USR1", "USR2", "TERM", "INT", "HUP", "QUIT", "ALRM", "URG", "XCPU")

CHECK_OPTIONS = (
    "check_at",
    "check_steps",
    "save_signal",
    "restart_args",
    "checkpoints",
    "done_when",
)
"""The options that belong to --check-resume. `hpcai submit` has them too, and passes them on."""

_CHECK_FLAGS = ("--check-at", "--check-steps")
"""Those of them that no program has for itself."""


def signal_name(text: str) -> str:
    """Return a signal's name as in SAVE_SIGNALS."""
    return text.upper().removeprefix("SIG")


def split_arguments(text: str) -> list[str]:
    """Split --restart-args as a shell would, but expand nothing. Raises: UsageError."""
    try:
        return shlex.split(text)
    except ValueError:
        raise UsageError(
            f"--restart-args: expected words as in a shell, got {text!r}; close its quotes, or put "
            "a backslash before a literal quote or backslash"
        ) from None


@dataclass(frozen=True, kw_only=True)
class TorchOptions:
    """The options of hpcai.torch."""

    is_module: bool = option(False, "the program is a module, as for python -m", flags=["-m"])
    no_python: bool = option(
        False,
        "the program is an installed command, as for torchrun; without this option a file of "
        "that name comes first",
        flags=["--no-python", "--no_python"],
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
    check_resume: bool = option(
        False,
        "measure whether the program resumes exactly after a preemption. Run the same command "
        "again as long as it exits with 85; the last start prints the verdict",
    )
    check_at: int | None = option(
        None,
        "the optimizer's step after which the check preempts the program (default: 5)",
        integer(1, MAX_CHECKED_STEPS),
        metavar="STEP",
    )
    check_steps: int | None = option(
        None,
        "how many steps the check compares after each of its two resumes (default: 10)",
        integer(1, MAX_CHECKED_STEPS),
        metavar="N",
    )
    save_signal: str = option(
        "",
        "the signal with which the check preempts the program (default: USR1)",
        signal_name,
        choices=SAVE_SIGNALS,
    )
    restart_args: str = option(
        "",
        "arguments that the check appends when it resumes, as --restart-args='--resume last.pt'",
        metavar="WORDS",
    )
    checkpoints: str = option(
        "",
        "for the check: {checkpoint} in --restart-args is the newest match, as of 'out/*.pt'",
        metavar="PATTERN",
    )
    done_when: str = option(
        "", "for the check: the file by which the program says that it has finished", metavar="FILE"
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
    if options.check_resume and options.compare:
        parser.error("--check-resume needs a program")
    for name in CHECK_OPTIONS:
        if getattr(options, name) and not options.check_resume:
            parser.error(
                f"{flag(name)} belongs to --check-resume: add that, or if it is the program's "
                "option, put it after the program"
            )
    misplaced = {word.partition("=")[0] for word in options.program} & set(_CHECK_FLAGS)
    if options.check_resume and misplaced:
        parser.error(f"expected {min(misplaced)} before the program, which would get it otherwise")
    split_arguments(options.restart_args)
    if PLACEHOLDER in options.restart_args and not options.checkpoints:
        parser.error(f"{PLACEHOLDER} needs a pattern, as in --checkpoints 'out/*.pt'")
    if options.program:
        program_files.check_words(options.program[0], options.is_module, options.program[1:])
    return options
