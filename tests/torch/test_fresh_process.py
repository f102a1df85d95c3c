"""A function on a rank ends as a process of its own would."""

import threading

import pytest

pytest.importorskip("torch")

from hpcai.torch.launcher import fresh_process


def test_the_end_waits_for_a_thread_unless_it_is_a_daemon():
    released = threading.Event()
    daemon = threading.Thread(target=released.wait, args=(10,), daemon=True)
    ordinary = threading.Thread(target=released.wait, args=(0.05,), daemon=False)
    for thread in (daemon, ordinary):
        thread.start()
        fresh_process._await_thread(thread)
    alive = daemon.is_alive(), ordinary.is_alive()
    released.set()
    daemon.join(10)
    assert alive == (True, False)
