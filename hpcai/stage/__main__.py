"""Copy this Python's environment to each node's own disk, and print the path of the copy's Python."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from hpcai.core import arguments
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError, UsageError
from hpcai.stage import job


def main(words: Sequence[str]) -> int:
    """Stage the environment, and return the exit code."""
    parser = arguments.Parser("hpcai.stage", __doc__)
    parser.add_argument("folder", type=Path, help="a folder on the nodes' own disks, such as /tmp")
    parser.add_argument(
        "--nodes",
        type=arguments.integer_argument(1, 10**6),
        help=(
            "outside Slurm and PBS: the number of nodes. After -- follows a command that starts "
            "one process on each"
        ),
    )
    dashes = words.index("--") if "--" in words else len(words)
    command = words[dashes + 1 :]
    try:
        options = parser.parse_args(words[:dashes])
        if bool(options.nodes) != bool(command):
            raise UsageError("expected both --nodes and a command after --, or neither")
        print(
            job.stage(options.folder, job.NodeLauncher(command, options.nodes) if command else None)
        )
    except HpcaiError as error:
        print(
            f"hpcai.stage: error: the environment is not staged: {one_line(error)}", file=sys.stderr
        )
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
