"""Seeded random programs of torch.distributed that are right by Gloo's rule.

All ranks draw the same program. Each draws by itself when it is late, and whether a call blocks.
All tensors have one shape, so calls that meet in a wrong order give wrong sums and no error.
"""

import random
import threading
import time

import torch
import torch.distributed as dist
from torch.futures import collect_all

KINDS = ("all_reduce", "broadcast", "all_gather", "all_to_all")
LATE_S = 0.015
"""Longer than a call on one node waits before it is queued."""


def share(number, rank):
    """Return what a rank gives to a call."""
    return 1000.0 * number + rank


class Program:
    """groups: the ranks of each group, and the group."""

    def __init__(self, seed, groups, kinds=KINDS):
        self.rank = dist.get_rank()
        self.common = random.Random(seed)
        self.own = random.Random(f"{seed} {self.rank}")
        self.groups = groups
        self.kinds = kinds
        self.count = 0
        self.checks = []  # what a call has written, and what a serial computation gives
        self.works = []  # None for a group of other ranks
        self.callbacks = {}  # by the group on which they make a call

    def run(self, steps):
        """Return the results that are wrong."""
        moves = [self.call] * 3 + [self.callback] * 3
        moves += [self.message_passes_a_call, self.groups_cross, self.call_on_a_thread, self.wait]
        for _ in range(steps):
            if self.own.random() < 0.15:
                time.sleep(LATE_S)
            self.common.choice(moves)()
        for index in list(self.callbacks):
            self.await_callback(index)
        for work in filter(None, self.works):
            work.wait()
        return [(x.tolist(), right) for x, right in self.checks if x.tolist() != right]

    def draw_group(self):
        index = self.common.randrange(len(self.groups))
        self.await_callback(index)
        return index

    def await_callback(self, index):
        """A call that raced with the callback's would be a fault of the program."""
        self.callbacks.pop(index, lambda: None)()

    def draw_call(self, index):
        """Return call(async_op), which does nothing on a rank outside the group."""
        members, group = self.groups[index]
        self.count += 1
        kind = self.common.choice(self.kinds)
        root = self.common.choice(members)
        if self.rank not in members:
            return lambda async_op: None
        shares = [share(self.count, rank) for rank in members]
        x = torch.full([len(members)], share(self.count, self.rank))
        if kind == "all_reduce":
            self.checks.append((x, [sum(shares)] * len(members)))
            return lambda async_op: dist.all_reduce(x, group=group, async_op=async_op)
        if kind == "broadcast":
            self.checks.append((x, [share(self.count, root)] * len(members)))
            return lambda async_op: dist.broadcast(x, root, group, async_op)
        out = torch.zeros(len(members))
        self.checks.append((out, shares))
        if kind == "all_gather":
            return lambda async_op: dist.all_gather(list(out.split(1)), x[:1], group, async_op)
        return lambda async_op: dist.all_to_all_single(out, x, group=group, async_op=async_op)

    def call(self):
        call = self.draw_call(self.draw_group())
        self.works.append(call(self.own.random() < 0.8))

    def wait(self):
        if works := list(filter(None, self.works)):
            self.own.choice(works).wait()

    def call_on_a_thread(self):
        call = self.draw_call(self.draw_group())
        thread = threading.Thread(target=lambda: self.works.append(call(True)))
        thread.start()
        thread.join()

    def message_passes_a_call(self):
        """The receiver joins a collective only after a message that was sent behind it."""
        index = self.draw_group()
        members, group = self.groups[index]
        call = self.draw_call(index)
        sender, receiver = self.common.sample(members, 2)
        x = torch.tensor([share(self.count, self.rank)])
        if self.rank == receiver:
            dist.recv(x, sender, group)
            self.checks.append((x, [share(self.count, sender)]))
        self.works.append(call(True))
        if self.rank == sender:
            dist.send(x, receiver, group)

    def groups_cross(self):
        """Ranks start calls of two groups in different orders."""
        indices = self.common.sample(range(len(self.groups)), 2)
        for index in indices:
            self.await_callback(index)
        calls = [self.draw_call(index) for index in indices]
        first, second = calls if self.rank % 2 else reversed(calls)
        self.works += [first(True), second(self.rank % 2 == 0)]

    def callback(self):
        """Start three calls. Then make a fourth in a callback of the first ones."""
        index = self.draw_group()
        first, second = (self.draw_call(index)(True) for _ in range(2))
        is_member = first is not None
        chain = first.get_future().then(lambda _: None) if is_member else None
        third = self.draw_call(index)(True)
        call = self.draw_call(index)
        self.works += [first, second, third]
        if not is_member:
            return
        way = self.own.choice(["blocks", "waits", "waits for the future", "needs a later call"])
        ended = threading.Event()

        def callback(_):
            if way == "needs a later call":
                third.get_future().wait()
            work = call(way.startswith("waits"))
            if work is not None:
                (work if way == "waits" else work.get_future()).wait()
            ended.set()

        spellings = [
            lambda: first.get_future().then(callback),
            lambda: first.get_future().add_done_callback(callback),
            lambda: first.get_future().then(lambda _: None).then(callback),
            lambda: chain.then(callback),
            lambda: collect_all([first.get_future(), second.get_future()]).then(callback),
        ]
        self.own.choice(spellings)()
        self.callbacks[index] = lambda: ended.wait(120)
