"""The process that forwards lines between MPICH and Slurm. pmi.py starts it and explains why.

It is run by path, so that it starts in milliseconds, and imports nothing of hpcai.
"""

import os
import select
import sys

LONGEST, SHORTER = b" vallen_max=1024", b" vallen_max=900"
"""Slurm's limit for values, and a lower limit with which `cmd=put kvsname=... key=... value=...`
fits into 1,024 characters.
"""


def forward_lines(rank: int, slurm: int) -> None:
    """Forward lines between these two socket descriptors, each line in one piece, until either
    socket is closed.
    """
    other = {rank: slurm, slurm: rank}
    while True:
        for fd in select.select([rank, slurm], [], [])[0]:
            line = os.read(fd, 1 << 16)
            if not line:
                return
            line = line.replace(LONGEST, SHORTER) if fd == slurm else line
            while line:
                line = line[os.write(other[fd], line) :]


if __name__ == "__main__":
    forward_lines(int(sys.argv[1]), int(sys.argv[2]))
