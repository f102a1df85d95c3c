"""Signals a starting worker, and prints how that ends it. Arguments: METHOD PLACE SIGNAL WHEN.

PLACE is where the worker hangs: "import" of this file, or "site" before the interpreter is up.
WHEN is "run" if the program handles the signal as a run does.
"""

import contextlib
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import hpcai  # noqa: F401
from hpcai.common.handlers import handling, sparing_children

HANG = "import pathlib, time; pathlib.Path('hangs').touch(); time.sleep(600)"

if __name__ == "__main__":
    method, place, name, when = sys.argv[1:]
    number = signal.Signals[name]
    if place == "site":
        multiprocessing.get_context(method).Lock()  # starts the resource tracker
        Path("sitecustomize.py").write_text(HANG)
        os.environ["PYTHONPATH"] = os.getcwd()
    multiprocessing.set_forkserver_preload(["hpcai"])
    with contextlib.ExitStack() as stack:
        if when == "run":
            stack.enter_context(handling({number: print}))
            stack.enter_context(sparing_children())
        worker = multiprocessing.get_context(method).Process(target=print)
        worker.start()
        while not Path("hangs").exists():
            time.sleep(0.02)
        if when == "run":
            os.system(f"kill -{number:d} {worker.pid}")  # as a scheduler would
            worker.join(0.3)
            print("alive" if worker.is_alive() else "ended", end=", ")
        os.kill(worker.pid, number)
        worker.join(30)
        print(worker.exitcode)
        worker.kill()
else:
    exec(HANG)
