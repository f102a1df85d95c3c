"""Copy this Python environment to each node's own disk, and print the path of its Python."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from hpcai.common.arguments import Parser, integer, split_at_dashes
from hpcai.common.options import option, positional
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError, UsageError
from hpcai.stage import job


@dataclass(frozen=True, kw_only=True)
class StageOptions:
    """The options of hpcai.stage."""

    folder: Path = positional("a folder on the nodes' own disks, such as /tmp", Path)
    nodes: int | None = option(
        None,
        "outside Slurm and PBS: the number of nodes. After -- follows a command that starts one "
        "process on each",
        integer(1, 10**6),
    )


def main(words: Sequence[str]) -> int:
    """Stage the environment, and return the exit code."""
    arguments, command = split_at_dashes(words)
    try:
        options = Parser("hpcai.stage", __doc__, StageOptions).parse(arguments)
        if bool(options.nodes) != bool(command):
            raise UsageError("expected both --nodes and a command after --, or neither")
        launcher = job.NodeLauncher(command, options.nodes) if options.nodes else None
        print(job.stage(options.folder, launcher))
    except HpcaiError as error:
        message = f"the environment is not staged: {one_line(error)}"
        print(f"hpcai.stage: error: {message}", file=sys.stderr)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
