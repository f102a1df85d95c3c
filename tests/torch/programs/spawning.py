"""Spawns workers in many ways, and prints as JSON what the parent and the workers observe.

Its argument is an empty folder.
"""

import atexit
import concurrent.futures
import gzip
import json
import logging
import os
import random
import sys
import threading
import time
from pathlib import Path

import numpy as np
import spawning_settings
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

CALLS = []
OPEN_FILES = []
IMPORTED_AS = __name__
logging.getLogger("training").addHandler(logging.NullHandler())


class Result:
    def __init__(self, rank):
        self.rank = rank


def join_group(rank, folder):
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)


def draw():
    return [torch.rand(1).item(), np.random.rand(), random.random()]  # noqa: NPY002


def look(rank, folder, secret, options, queue):
    join_group(rank, folder)
    options["batch"] //= 2
    CALLS.append(rank)
    spawning_settings.CALLS.append(rank)
    dist.all_gather_object(gathered := [None, None], (secret, draw(), os.environ["DRAWN"]))
    secrets, numbers, variables = zip(*gathered, strict=True)
    observed = {
        "arguments are the parent's": len({*secrets, *variables}) == 1,
        "random numbers differ": [first != second for first, second in zip(*numbers, strict=True)],
        "batch": options["batch"],
        "globals": [IMPORTED_AS, len(CALLS), len(spawning_settings.CALLS), "parent" in globals()],
        "torch": [
            str(torch.get_default_dtype()),
            torch.is_grad_enabled(),
            torch.are_deterministic_algorithms_enabled(),
        ],
        "logging": [
            len(logging.root.handlers),
            logging.root.level,
            len(logging.getLogger("training").handlers),
        ],
        "variables": [os.environ.get("OF_WORKER"), os.environ.get("REMOVED")],
        "folder": os.path.samefile(".", folder),
        "argv": sys.argv[2:],
        "name": mp.current_process().name.partition("-")[0],
    }
    os.environ["OF_WORKER"] = "set"
    torch.set_default_dtype(torch.float16)
    Path(folder, f"carrier{rank}").write_text(type(dist.group.WORLD).__name__)
    queue.put((rank, observed))
    dist.barrier()
    dist.destroy_process_group()


def share(rank, tensor, counter, table, queue, pipe):
    tensor[rank] = rank + 1
    with counter.get_lock():
        counter.value += 1
    table[rank] = rank
    queue.put(Result(rank))
    if rank:
        pipe.send("sent")


def write_later(path):
    time.sleep(0.2)
    Path(path).touch()


def linger(rank, folder):
    threading.Thread(target=write_later, args=(f"{folder}/late thread {rank}",)).start()
    concurrent.futures.ThreadPoolExecutor().submit(write_later, f"{folder}/late task {rank}")
    atexit.register(write_later, f"{folder}/late exit {rank}")
    atexit.unregister(atexit.register(os.remove, f"{folder}/late thread {rank}"))
    threading.Thread(target=lambda: 1 / 0).start()
    OPEN_FILES.append(open(f"{folder}/log {rank}", "w"))  # noqa: SIM115
    OPEN_FILES.append(gzip.open(f"{folder}/compressed {rank}", "wt"))  # noqa: SIM115
    for file in OPEN_FILES:
        file.write(f"loss {rank}")


ENDS = {
    "return": lambda: None,
    "exit()": sys.exit,
    "exit(3)": lambda: sys.exit(3),
    "exit(text)": lambda: sys.exit("a reason"),
    "_exit(0)": lambda: os._exit(0),
    "_exit(4)": lambda: os._exit(4),
    "exception": lambda: 1 / 0,
}


def end(rank, how):
    if rank == 1:
        ENDS[how]()


def fail_in_training(rank, folder):
    join_group(rank, folder)
    dist.barrier()
    if rank == 1:
        raise MemoryError("the batch is too large")
    dist.all_reduce(torch.ones(1))


def leave_messages(rank, folder, trial, queue):
    """Trial 1 leaves a message and a receive behind, which the later trials must not meet."""
    join_group(rank, folder)
    for group in (None, dist.new_group()):
        x = torch.tensor([trial])
        if rank == 0:
            send = dist.isend(x, 1, group, tag=1)
            receive = dist.irecv(reply := torch.tensor([0]), 1, group, tag=2)
            if trial > 1:
                send.wait()
                receive.wait()
                queue.put(reply.item())
        elif trial > 1:
            dist.recv(x, 0, group, tag=1)
            dist.send(10 * x, 0, group, tag=2)
    dist.barrier()


def outcome(function, *args):
    try:
        return mp.start_processes(
            function, args, 2, start_method="forkserver" if function is end else "spawn"
        )
    except mp.ProcessExitedException as error:
        return [error.error_index, error.exit_code, str(error)]
    except mp.ProcessRaisedException as error:
        return [error.error_index, str(error).splitlines()[-1]]


def add_ranks(rank, folder, queue):
    join_group(rank, folder)
    dist.all_reduce(x := torch.tensor(int(os.environ.get("RANK", rank)) + 1))
    queue.put([x.item(), len(CALLS)])
    dist.barrier()


def main(root):
    def new_folder():
        folder = root / str(random.SystemRandom().random())
        folder.mkdir()
        return folder

    seen = {}
    atexit.register(
        lambda: print("exit function after", len(seen), "observations", file=sys.stderr)
    )
    context = mp.get_context("spawn")
    queue = context.SimpleQueue()
    torch.manual_seed(0)
    np.random.seed(0)  # noqa: NPY002
    random.seed(0)
    torch.set_default_dtype(torch.float64)
    torch.set_grad_enabled(False)
    torch.set_deterministic_debug_mode("error")
    logging.basicConfig(level=logging.INFO)
    CALLS.append("parent")
    spawning_settings.CALLS.append("parent")
    del os.environ["REMOVED"]
    sys.argv.append("added")
    options = {"batch": 64}
    for fold in range(2):
        os.chdir(folder := new_folder())
        os.environ["DRAWN"] = secret = os.urandom(8).hex()
        mp.spawn(look, (folder, secret, options, queue), nprocs=2)
        seen[f"fold {fold}"] = sorted(queue.get() for _ in range(2))
    carriers = {path.read_text() for path in folder.glob("carrier*")}
    seen["parent"] = [
        draw(),
        options,
        CALLS,
        spawning_settings.CALLS,
        str(torch.get_default_dtype()),
        os.getenv("OF_WORKER"),
    ]

    with context.Manager() as manager:
        tensor = torch.zeros(2)
        counter = context.Value("i")
        table = manager.dict()
        results = context.Queue()
        reader, writer = context.Pipe()
        mp.spawn(share, (tensor, counter, table, results, writer), nprocs=2)
        returned = [results.get_nowait() for _ in range(2)]
        seen["shared"] = [tensor.tolist(), counter.value, sorted(table.items()), reader.recv()]
        seen["results"] = [isinstance(result, Result) for result in returned]

    mp.spawn(linger, (folder,), nprocs=2)
    seen["late"] = sorted(path.name for path in folder.glob("late*"))
    seen["logs"] = [(folder / f"log {rank}").read_text() for rank in range(2)]
    for trial in (1, 2, 3):
        mp.spawn(leave_messages, (new_folder(), trial, queue), nprocs=2)
    seen["replies"] = [queue.get() for _ in range(4)]
    seen["ends"] = {how: outcome(end, how) for how in ENDS}
    seen["failure"] = bool(outcome(fail_in_training, new_folder()))

    for join in (True, False):
        processes = mp.start_processes(
            add_ranks, (new_folder(), queue), 2, join=join, start_method="fork"
        )
        seen[f"fork, join={join}"] = [queue.get(), queue.get()]
        while processes and not processes.join():
            pass
    print(json.dumps({"seen": seen, "carriers": sorted(carriers)}))


if __name__ == "__main__":
    parent = True
    main(Path(sys.argv[1]))
    # a launcher that takes an ended rank for failed has time to kill the parent
    atexit.register(time.sleep, 0.5)
    left_open = open(Path(sys.argv[1], "result"), "w")  # noqa: SIM115
    left_open.write("accuracy 0.9")
    sys.exit(3)
