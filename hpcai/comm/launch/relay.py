"""The process that forwards lines between MPICH and Slurm. pmi.py starts it and explains why.

It is run by path, so that it starts in milliseconds, and imports nothing of hpcai.
"""

import os
import select
import sys

LONGEST = b" vallen_max=1024"
"""Slurm's limit for values."""

SHORTER = b" vallen_max=900"
"""A limit with which `cmd=put kvsname=... key=... value=...` fits into 1,024 characters."""


def forward_lines(rank_fd: int, slurm_fd: int) -> None:
    """Forward lines between two socket descriptors, each in one piece, until either is closed."""
    other = {rank_fd: slurm_fd, slurm_fd: rank_fd}
    while True:
        readable, _, _ = select.select([rank_fd, slurm_fd], [], [])
        for fd in readable:
            line = os.read(fd, 1 << 16)
            if not line:
                return
            if fd == slurm_fd:
                line = line.replace(LONGEST, SHORTER)
            while line:
                written = os.write(other[fd], line)
                line = line[written:]


if __name__ == "__main__":
    forward_lines(int(sys.argv[1]), int(sys.argv[2]))
