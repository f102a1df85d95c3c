"""Starts many runs in one launch, since importing the frameworks takes longer than a run.

The argument is a file of JSON, with the program's name, the folder and the stop of each start.
Each start is removed from it when it begins, so that another launch can go on after a crash.
"""

import gc
import json
import sys
from pathlib import Path

import torch.distributed as dist

import hpcai
from hpcai.run import signals  # the path that the releases know
from tests.support.programs.cell import Cell
from tests.support.programs.frameworks import TimeIsUp
from tests.support.programs.table import PROGRAMS


def ending_of(program, cell):
    try:
        program.start(cell)
    except hpcai.Preempted:
        return "preempted"
    except SystemExit as stop:
        return f"exit code {stop.code}"
    except TimeIsUp:
        return "time is up"
    return "finished"


def main():
    gc.freeze()  # Trainer collects garbage at each start
    dist.init_process_group("gloo")
    path = Path(sys.argv[1])
    starts = json.loads(path.read_text())
    dist.barrier()
    while starts:
        name, folder, stop = starts.pop(0)
        cell = Cell(Path(folder), dist.get_rank(), stop)
        if cell.rank == 0:
            path.write_text(json.dumps(starts))
        ending = ending_of(PROGRAMS[name], cell)
        signals.forget_recorded()
        dist.barrier()
        cell.note("endings", ending)


if __name__ == "__main__":
    main()
