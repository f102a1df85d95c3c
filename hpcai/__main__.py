"""`python -m hpcai` lists the commands. It imports none of them, so it starts neither MPI nor numpy."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from hpcai.core.text import did_you_mean, short_repr
from hpcai.core.version import __version__

COMMANDS = {
    "train": "train a model",
    "data": "inspect, verify and shard data sets in files; train a tokenizer",
    "predict": "predict all rows of a data set with a checkpoint",
    "generate": "continue a prompt with a language model",
    "recommend": "learn which items users click, on sharded embedding tables",
    "serve": "answer HTTP requests from a checkpoint",
    "shrink": "prune or quantise a checkpoint",
    "export": "convert a model to or from another library's format",
    "registry": "keep signed versions of models in a folder",
    "report": "show how runs went, as HTML or text",
    "monitor": "write configuration for Prometheus and Grafana",
    "submit": "write and submit a batch script for Slurm or PBS",
    "stage": "copy the Python environment to the nodes' own disks",
    "doctor": "check and tune MPI, memory and kernels on this machine",
    "bench": "compare hpcai with this site's MPI, or forecast a step on more nodes",
    "coupling": "print the folder of the C header and the Fortran module for solvers",
    "torch": "run a PyTorch program over MPI unchanged",
    "torch.horovod": "run a Horovod program unchanged",
}


def main(arguments: Sequence[str]) -> int:
    """Print the commands or the version, and return the exit code: 2 for an argument that is not understood."""
    if not arguments or arguments[0] in ("-h", "--help"):
        print(f"hpcai {__version__}: distributed training with MPI\n")
        for name, purpose in COMMANDS.items():
            print(f"  python -m hpcai.{name:<15}{purpose}")
        print("\n--help lists a command's options. To run a command on N ranks, put mpirun -n N before it.")
        return 0
    if arguments[0] == "--version":
        print(f"hpcai {__version__}")
        return 0
    word = arguments[0]
    hint = "" if word in COMMANDS else did_you_mean(word, COMMANDS)
    advice = f"run python -m hpcai.{word}, with a dot" if word in COMMANDS else "python -m hpcai lists the commands"
    print(f"hpcai: error: expected no argument, got {short_repr(word)}{hint}; {advice}", file=sys.stderr)
    return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
