"""A job in which rank 0 saves while another rank ends. Run it as a program.

Its arguments are the library (hpcai, torch, horovod or spawn), a key of ENDS, the name of a wait,
and where rank 0 saves: handler, except, finally, exit function, thread or body.

Rank 1 ends, and further ranks wait like rank 0 but save nothing.
Rank 0 prints "saved".
"""

import atexit
import os
import signal
import sys
import threading
import time
from functools import partial

import numpy as np

import hpcai
from hpcai.comm import ended_peers, rank_exit

SAVE_S = float(os.environ.get("SAVE_S", 1.5))
if "SAVE_S" not in os.environ:  # so that the save outlasts them
    rank_exit.GRACE_S = rank_exit.LINGER_S = ended_peers.ASK_AFTER_S = 0.3
    rank_exit.POLL_S = ended_peers.POLL_S = 0.1

ENDS = {
    "return": lambda: None,
    "exit 0": partial(sys.exit, 0),
    "exit 1": partial(sys.exit, 1),
    "exit 4": partial(sys.exit, 4),
    "exit 85": partial(sys.exit, 85),
    "exit 143": partial(sys.exit, 143),
    "os._exit 0": lambda: os._exit(0),
    "os._exit 85": lambda: os._exit(85),
    "Ctrl-C": partial(signal.raise_signal, signal.SIGINT),
    "crash": lambda: 1 / 0,
}
SIGNALS = {"handler": signal.SIGTERM, "except": signal.SIGINT}


def save():
    time.sleep(SAVE_S)
    print("saved", flush=True)


def start(library):
    """Return the rank, and the waits by their names."""
    if library == "hpcai":
        comm = hpcai.init()
        group = comm.split(0)
        x = np.ones(3)
        return comm.rank, {
            "all": lambda: comm.allreduce(x),
            "async": lambda: comm.iallreduce(x).wait(),
            "recv": lambda: comm.recv(x, 1),
            "group": lambda: group.allreduce(x),
            "request": lambda: (comm.iallreduce(x), time.sleep(1000)),
        }
    import torch

    x = torch.ones(3)
    if library == "horovod":
        import hpcai.torch.horovod as hvd

        hvd.init()
        subset = hvd.add_process_set([0, 1]) if hvd.size() > 2 else hvd.global_process_set
        return hvd.rank(), {
            "all": lambda: hvd.allreduce(x),
            "async": lambda: hvd.synchronize(hvd.allreduce_async(x)),
            "group": lambda: hvd.allreduce(x, process_set=subset),
        }
    import torch.distributed as dist

    __import__("hpcai.torch")
    dist.init_process_group("hpcai")
    group = dist.new_group()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 3))
    loss = model(x).sum()
    return dist.get_rank(), {
        "all": lambda: dist.all_reduce(x),
        "async": lambda: dist.all_reduce(x, async_op=True).wait(),
        "backward": lambda: model and loss.backward(),  # which needs the model alive
        "recv": lambda: dist.recv(x, 1),
        "new group": dist.new_group,
        "group": lambda: dist.all_reduce(x, group=group),
    }


def signal_when_waiting(number, is_in_call):
    """Signal this rank once it waits."""
    while is_in_call and not any(comm.waiting_since for comm in list(hpcai.init().family)):
        time.sleep(0.01)
    os.kill(os.getpid(), number)


def work(_, library, end, wait, place):
    ranks = []
    if place == "exit function":  # before MPI starts
        atexit.register(lambda: ranks == [0] and save())
    rank, waits = start(library)
    ranks.append(rank)
    waits |= {"none": lambda: time.sleep(0.5), "for ever": lambda: time.sleep(1000)}
    waits["all"]()
    if rank == 1:
        time.sleep(1.0)  # so that the signal comes first
        ENDS[end]()
        return
    if rank == 0 and place == "handler":
        signal.signal(signal.SIGTERM, lambda *_: (save(), ENDS[end](), sys.exit()))
    if rank == 0 and place in SIGNALS:
        arguments = SIGNALS[place], wait not in ("none", "for ever")
        threading.Thread(target=signal_when_waiting, args=arguments, daemon=True).start()
    if rank == 0 and place == "thread":
        threading.Thread(target=lambda: (time.sleep(1.0), save())).start()
    if rank == 0 and place == "body":
        time.sleep(1.0)
        save()
        return
    try:
        waits[wait]()
    except KeyboardInterrupt:
        save()
    finally:
        if rank == 0 and place == "finally":
            save()


if __name__ == "__main__":
    if sys.argv[1] == "spawn":
        import torch.multiprocessing

        torch.multiprocessing.spawn(work, sys.argv[1:], int(os.environ["WORLD_SIZE"]))
    else:
        work(0, *sys.argv[1:])
