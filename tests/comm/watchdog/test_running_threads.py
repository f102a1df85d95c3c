"""Reading the stack of a thread that runs on harms neither the process nor its program."""

import gc
import subprocess
import sys
import threading
import weakref
from pathlib import Path

import pytest

from hpcai.comm.watchdog import stacks
from tests.support import command

WORKER = """
import gc, queue, random, sys, threading
from hpcai.comm.watchdog import stacks

orders, replies = queue.SimpleQueue(), queue.SimpleQueue()
reader = threading.get_ident()

def stand():
    replies.put(None)
    orders.get()

def move_worker():
    orders.put(None)
    replies.get()

def overwrite(depth, a=1.5, b=2.5, c=3.5, d=4.5, e=5.5, f=6.5, g=7.5, h=8.5):
    return overwrite(depth - 1) if depth else stand()

def start(work):
    threading.Thread(target=work, daemon=True).start()
    replies.get()
"""
"""A thread that moves exactly when a finalizer lets it, so that no test depends on timing."""

COLLECTING = """
def descend(depth):
    return descend(depth - 1) if depth else stand()

def work():
    while True:
        descend(8)
        overwrite(3)

class Garbage:
    def __init__(self):
        self.itself = self

    def __del__(self):
        global collections
        if not sys.is_finalizing():  # then the worker no longer runs
            if threading.get_ident() == reader:
                collections += 1
                if draw() < 0.03:  # the harm needs a worker that stays until the walk has begun
                    move_worker()
            Garbage()

collections = 0
draw = random.Random(0).random
start(work)
gc.freeze()  # keeps each collection short
gc.set_threshold(1, 1, 1)
Garbage()
"""

ALONE = """
for _ in range(200):
    assert len(stacks.snapshot([])["stacks"]) == 2
assert gc.isenabled() and collections >= 200, collections
"""

TWO_RANKS = """
import hpcai
from hpcai.comm.watchdog import watch

comm = hpcai.init()
if comm.rank == 0:
    reader = watch.watch.thread.ident
    exec(sys.argv[1])
comm.barrier()
reports = 0
while comm.rank == 1 and reports < 10_000:
    snapshot = watch.watch.ask([0], 60.0)[0].snapshot
    reports += bool(snapshot and snapshot["stacks"])
comm.barrier()
assert comm.rank == 1 or (gc.isenabled() and collections >= 10_000), collections
"""

REBINDING = """
class Operand:
    def __del__(self):
        if threading.get_ident() == reader:
            move_worker()
            print("finalized")

@stacks.communicator
class Communicator:
    def allreduce(self):
        x = Operand()
        stand()
        x = None  # now only the first report's `f_locals` has the operand
        later = [1, 2, 3]
        stand()

def work():
    Communicator().allreduce()
    overwrite(3)

def read():
    return stacks.copy_stacks()[worker][1].variables

start(work)
worker = threading.enumerate()[1].ident
read()
move_worker()
assert read()["later"] == [1, 2, 3]
"""


def run(program):
    words = [sys.executable, "-X", "faulthandler", "-c", WORKER + program]
    variables = command.environment(PYTHONMALLOC="debug")  # which overwrites freed memory
    ended = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_a_thread_leaves_its_frames_during_a_report():
    run(COLLECTING + ALONE)


@pytest.mark.slow
@command.needs_mpirun
def test_10_000_reports_under_a_collection_at_every_allocation_crash_no_rank():
    program = ("-c", WORKER + TWO_RANKS)
    variables = {"PYTHONMALLOC": "debug", "HPCAI_TIMEOUT_S": "3600"}
    code, out, err = command.run(2, COLLECTING, program=program, limit=550, **variables)
    assert code == 0, out + err


def test_no_finalizer_runs_within_a_read_of_local_variables():
    assert "finalized" in run(REBINDING)


@pytest.fixture
def restored_collector():
    yield
    gc.enable()


@pytest.mark.parametrize("is_enabled", [True, False])
def test_no_python_code_sees_the_collector_switched(restored_collector, is_enabled):
    """Other threads, signal handlers and forks can get their turn only between two opcodes."""
    seen = set()

    def trace(frame, event, argument):
        frame.f_trace_opcodes = True
        seen.add(gc.isenabled())
        return trace

    if not is_enabled:
        gc.disable()
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        stacks.snapshot([])
    finally:
        sys.settrace(before)
    assert seen == {is_enabled}


def test_the_collector_is_off_within_a_read_and_on_after_its_error(restored_collector):
    assert stacks._without_gc(gc.isenabled) is False
    with pytest.raises(IndexError):
        stacks._without_gc([].pop)
    assert gc.isenabled()


def test_a_copy_keeps_no_variable_of_the_program_alive(restored_collector):
    entered = threading.Event()
    may_end = threading.Event()
    references = []

    def work():
        variable = set()
        references.append(weakref.ref(variable))
        entered.set()
        may_end.wait()

    gc.disable()  # so a reference cycle would show
    thread = threading.Thread(target=work)
    thread.start()
    entered.wait()
    copies = stacks.copy_stacks()
    may_end.set()
    thread.join()
    assert work.__code__ in [frame.code for frame in copies[thread.ident]]
    assert references[0]() is None


def test_only_one_file_reads_other_threads():
    names = ("_current_frames", "_current_exceptions")
    readers = [
        path
        for path in Path(stacks.PACKAGE, "hpcai").rglob("*.py")
        if any(name in path.read_text() for name in names)
    ]
    assert readers == [Path(stacks.__file__)]
