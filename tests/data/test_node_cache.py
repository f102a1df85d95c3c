"""Arrays that the processes of a node compute once."""

import errno
import json
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from hpcai.data import node_cache, sharding
from hpcai.ops import random

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    monkeypatch.setattr(node_cache, "_lacks_memory", threading.Event())


class Counted:
    """A function whose results no other test or process has, and the number of its calls."""

    def __init__(self):
        self.calls = 0
        self.first = int.from_bytes(os.urandom(6))
        self.before = lambda: None

        def numbers(first):
            self.calls += 1
            self.before()
            return first + np.arange(5)

        self.function = numbers
        self.name = node_cache._socket_name(numbers, (self.first,))

    def ask(self):
        array = node_cache.once_per_node(self.function, self.first, nbytes=node_cache.MIN_BYTES)
        assert (array - self.first).tolist() == [0, 1, 2, 3, 4]
        return array


def join_servers(before):
    for thread in set(threading.enumerate()) - before:
        thread.join(60)
        assert not thread.is_alive()


def test_an_array_is_computed_once_while_a_view_of_it_lives_and_writes_stay_private():
    counted = Counted()
    threads = set(threading.enumerate())
    view = counted.ask()[2:]
    view[:] = 0
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: counted.ask(), range(8)))
    assert counted.calls == 1
    del view
    join_servers(threads)
    counted.ask()
    assert counted.calls == 2


def test_arrays_as_arguments_count_by_their_values():
    numbers = np.random.default_rng().integers(1 << 60, size=9)
    other = numbers.copy()
    other[4] += 1
    results = [
        node_cache.once_per_node(np.sort, x, nbytes=node_cache.MIN_BYTES) for x in (numbers, other)
    ]
    assert [result.tolist() for result in results] == [
        sorted(numbers.tolist()),
        sorted(other.tolist()),
    ]


@pytest.mark.parametrize("listens", [True, False])
def test_a_frozen_owner_is_replaced_by_one_other(monkeypatch, listens):
    monkeypatch.setattr(node_cache, "CONNECT_ATTEMPTS", 2)
    counted = Counted()
    with socket.socket(socket.AF_UNIX) as frozen:
        frozen.bind(f"{counted.name}-0")
        if listens:
            frozen.listen()
        by_name = node_cache._fetch_or_compute
        monkeypatch.setattr(
            node_cache,
            "_fetch_or_compute",
            lambda name, f, wait_s: by_name(name, f, 0.01 if name[-1] == "0" else wait_s),
        )
        kept = [counted.ask() for _ in range(3)]
    assert (len(kept), counted.calls) == (3, 1)


def test_a_process_that_waits_takes_over_from_an_owner_that_fails(monkeypatch):
    counted = Counted()
    computing = threading.Event()
    waiting = threading.Event()

    def fail():
        counted.before = lambda: None
        computing.set()
        assert waiting.wait(60)
        raise MemoryError

    counted.before = fail
    monkeypatch.setattr(node_cache, "_is_same_user", lambda connection: waiting.set() or True)
    with ThreadPoolExecutor(1) as pool:
        owner = pool.submit(counted.ask)
        assert computing.wait(60)
        counted.ask()
        assert isinstance(owner.exception(60), MemoryError)
    assert counted.calls == 2


def test_an_array_of_another_user_is_not_taken(monkeypatch):
    counted = Counted()
    kept = counted.ask()
    monkeypatch.setattr(node_cache, "_is_same_user", lambda connection: False)
    assert counted.ask() is not kept
    assert counted.calls == 2


def test_without_memfd_the_file_is_in_dev_shm(monkeypatch):
    monkeypatch.setattr(os, "memfd_create", mock.Mock(side_effect=OSError), raising=False)
    counted = Counted()
    kept = [counted.ask() for _ in range(2)]
    assert (len(kept), counted.calls) == (2, 1)


def test_without_room_each_process_computes_and_the_node_warns_once(monkeypatch, capfd):
    def full():
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(node_cache, "_new_file", full)
    counted = Counted()
    kept = [counted.ask()]
    assert not capfd.readouterr().err  # a process alone loses nothing
    for _ in range(3):
        node_cache._lacks_memory.clear()  # as in another process
        kept.append(counted.ask())
    later = Counted()
    kept += [later.ask(), later.ask()]
    assert (counted.calls, later.calls) == (4, 2)
    (line,) = capfd.readouterr().err.splitlines()
    assert "cannot share an epoch's order (No space left on device)" in line


def test_a_shared_order_is_numpys_permutation():
    n = node_cache.MIN_BYTES // 8
    assert np.array_equal(
        sharding.order(n, 2**64 - 1, 3), random.generator(2**64 - 1, 3).permutation(n)
    )


RANKS_OF_A_NODE = """
import json, multiprocessing, os, tracemalloc, zlib
import numpy as np
from hpcai.data import sharding

N, RANKS, SEED = 1_000_000, 6, os.getpid()


def shared_bytes():
    total, inside = 0, False
    for line in open("/proc/self/smaps"):
        if "-" in line.split()[0]:
            inside = "hpcai-node-cache" in line or "/dev/shm/" in line
        elif inside and line.startswith("Pss:"):
            total += int(line.split()[1]) << 10
    return total


def rank(barrier, results):
    tracemalloc.start()
    sums = []
    for epoch in range(3):
        sums.append(zlib.crc32(sharding.global_batch(N, N, SEED, epoch)))
        barrier.wait(60)
    measured = {"sums": sums, "peak": tracemalloc.get_traced_memory()[1], "held": tracemalloc.get_traced_memory()[0]}
    results.put(measured | {"pss": shared_bytes()})
    barrier.wait(60)


of_parent = sharding.shuffled(N // 4, SEED, 9)  # the children's ends must leave its offer alone
context = multiprocessing.get_context("fork")
barrier, results = context.Barrier(RANKS), context.Queue()
ranks = [context.Process(target=rank, args=(barrier, results)) for _ in range(RANKS)]
for process in ranks:
    process.start()
measured = [results.get(timeout=120) for _ in ranks]
for process in ranks:
    process.join(60)
sharding._permutation.__code__ = (lambda n, seed, stream: 1 / 0).__code__
assert np.array_equal(sharding.shuffled(N // 4, SEED, 9), of_parent)
expected = [zlib.crc32(sharding.random.generator(SEED, epoch).permutation(N)) for epoch in range(3)]
print(json.dumps([expected, measured]))
"""


def test_six_processes_hold_two_epochs_once():
    done = subprocess.run(
        [sys.executable, "-c", RANKS_OF_A_NODE],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    expected, ranks = json.loads(done.stdout)
    order_bytes = 8_000_000
    assert [rank["sums"] for rank in ranks] == [expected] * 6
    assert sum(rank["peak"] > order_bytes / 2 for rank in ranks) <= 3  # one for each epoch
    assert max(rank["held"] for rank in ranks) < order_bytes / 20
    assert 1.9 * order_bytes < sum(rank["pss"] for rank in ranks) < 2.1 * order_bytes
