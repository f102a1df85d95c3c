"""A signal handler makes collectives, although the signal comes while rank 0 waits in one."""

import contextlib
import functools
import os
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist

from hpcai.comm import ended_peers, watch

has_failed = functools.partial(ended_peers.is_reported, flag="has_failed")
sums = []


def handler(number, frame):
    dist.all_reduce(x := torch.ones(1))
    sums.append(x.item())


signal.signal(signal.SIGUSR2, handler)  # before the group is made
dist.init_process_group("gloo")
signal.signal(signal.SIGUSR1, handler)
assert signal.getsignal(signal.SIGUSR1) is signal.getsignal(signal.SIGUSR2) is handler
store = dist.distributed_c10d._get_default_store()


def send_when_waiting(number, key):
    """Signal rank 0 once it is within a call of hpcai, and then let rank 1 go on."""
    main = threading.main_thread().ident
    while not any(file.endswith(WAITING) for file in files_of(main)):
        time.sleep(0.01)
    os.kill(os.getpid(), number)
    time.sleep(0.2)
    store.set(key, "sent")


WAITING = (
    "torch/backend/calls.py",
    "torch/backend/shortcut.py",
    "torch/backend/work.py",
    "autograd/graph.py",
)


def files_of(thread):
    frame = sys._current_frames()[thread]
    while frame:
        yield frame.f_code.co_filename
        frame = frame.f_back


@contextlib.contextmanager
def signaled(number, key):
    """Rank 0 gets the signal within the body, and rank 1 after it."""
    dist.barrier()
    if dist.get_rank() == 0:
        threading.Thread(target=send_when_waiting, args=(number, key)).start()
    else:
        store.wait([key])
    yield
    if dist.get_rank() == 1:
        signal.raise_signal(number)


layers = [torch.nn.Linear(600, 600) for _ in range(3)]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers), bucket_cap_mb=1)
for _ in range(2):  # the second step has several buckets
    model(torch.ones(600)).sum().backward()
loss = model(torch.ones(600)).sum()
with signaled(signal.SIGUSR1, "backward"):
    loss.backward()
with signaled(signal.SIGUSR2, "all_reduce"):
    dist.all_reduce(torch.ones(1))
with signaled(signal.SIGUSR1, "barrier"):
    dist.barrier()
with signaled(signal.SIGUSR1, "recv"):
    dist.send(torch.ones(1), 0) if dist.get_rank() else dist.recv(torch.ones(1), 1)
print(sums, sys.gettrace())

if dist.get_rank() == 0:
    threading.Thread(target=send_when_waiting, args=(signal.SIGINT, "interrupt")).start()
    dist.barrier()
while not any(map(has_failed, watch.watch.ask([0]).values())):
    time.sleep(0.01)
