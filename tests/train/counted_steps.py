"""A program for tests: train with the given options, and write what this rank did in steps 4 and 5
to calls.RANK.json.
"""

import json
import sys
import threading
from pathlib import Path

import hpcai
from hpcai.comm.watchdog import streams
from hpcai.train import loop
from hpcai.train.options import parser
from tests.support import device

device.library("cupy")
step = loop._step
synchronize = streams.synchronize
calls = []
own_waits = []


def counted_step(run):
    own_waits.append([])
    with device.calls() as made:
        step(run)
    if run.progress.step in (4, 5):
        calls.extend(made)


def counted_synchronize(work, transport, activity, *more):
    if own_waits and threading.current_thread() is threading.main_thread():
        own_waits[-1].append(activity)
    synchronize(work, transport, activity, *more)


if __name__ == "__main__":
    loop._step = counted_step
    streams.synchronize = counted_synchronize
    comm = hpcai.init()
    options = parser.parse(sys.argv[1:])
    loop.fit(options, comm)
    counts = {"calls": [call[1:] for call in calls], "own_waits": own_waits[3:5]}
    Path(options.run_dir, f"calls.{comm.rank}.json").write_text(json.dumps(counts))
