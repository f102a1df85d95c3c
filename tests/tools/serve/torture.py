"""`python -m tests.tools.serve.torture`: ranks of servers killed and frozen at random instants, and a
server with more clients than it can bear.

It prints what it saw, and fails if clients waited too long for an error, `ready` did not tell, or
memory grew.
"""

import argparse
import contextlib
import http.client
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path

from tests.support import owned
from tests.support.command import wait_for
from tests.support.serve.served import ended, serving

ERROR_S = 1.0
END_S = 10.0
STALL_S = 1.0
GROWTH = 1.05
"""Memory of the second half of an overload against the first; what is kept at all is kept by then.
"""


def seconds(condition):
    """How long it takes."""
    began = time.monotonic()
    condition()
    return time.monotonic() - began


def kills(folder, count, rng):
    """After a kill: the longest time until a client has an error, and until the job has ended."""
    errors = []
    ends = []
    for _ in range(count):
        with serving(folder, 2, "--mesh", "tp=2") as server:

            def ask(server=server):
                with contextlib.suppress(ConnectionError, http.client.HTTPException):
                    assert server.complete(max_tokens=4000)[0] == 503

            clients = [threading.Thread(target=ask) for _ in range(4)]
            for thread in clients:
                thread.start()
            wait_for(lambda server=server: server.metric("hpcai_open_requests") == 4)
            time.sleep(rng.random() * 0.2)
            began = time.monotonic()
            os.kill(rng.choice(server.ranks()), signal.SIGKILL)
            for thread in clients:
                thread.join()
            errors.append(time.monotonic() - began)
            assert ended(server, END_S)[0] != 0
            ends.append(time.monotonic() - began)
    print(
        f"{count} kills: clients had an error after {max(errors):.2f} s at most, the job ended "
        f"after {max(ends):.2f} s"
    )
    return max(errors) < ERROR_S


def freezes(folder, count, rng):
    """The longest time until `ready` tells of a frozen rank, and until it is ready again."""
    notice_s = []
    again = []
    with serving(folder, 3, "--mesh", "tp=3", "--stall-s", STALL_S) as server:
        for _ in range(count):
            wait_for(server.is_ready)
            time.sleep(rng.random() * 0.3)
            frozen = rng.choice(server.ranks()[1:])  # without rank 0 nobody answers at all
            os.kill(frozen, signal.SIGSTOP)
            notice_s.append(seconds(lambda: wait_for(lambda: not server.is_ready())))
            assert server.ask("GET", "/v2/health/live")[0] == 200
            os.kill(frozen, signal.SIGCONT)
            again.append(seconds(lambda: wait_for(server.is_ready)))
    print(
        f"{count} freezes: not ready after {max(notice_s):.2f} s at most (limit {STALL_S:g} s), "
        f"ready again after {max(again):.2f} s"
    )
    return max(notice_s) < STALL_S + 0.5


def resident(server):
    """MiB of all ranks."""
    return (
        sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096 for pid in server.ranks())
        / 2**20
    )


def overload(folder, minutes, most=32, times=3):
    """Clients, three for each request that may be open, who ask again and again: latencies of the
    admitted, and memory.
    """
    admitted = []
    refused = []
    memory = []
    end = time.monotonic() + 60 * minutes
    with serving(folder, 2, "--mesh", "tp=2", "--max-requests", most) as server:

        def client():
            while time.monotonic() < end:
                began = time.monotonic()
                status = server.complete(max_tokens=50)[0]
                (admitted if status == 200 else refused).append(time.monotonic() - began)
                assert status in (200, 429)
                time.sleep(0.1 * (status == 429))

        clients = [threading.Thread(target=client) for _ in range(times * most)]
        for thread in clients:
            thread.start()
        while any(thread.is_alive() for thread in clients):
            time.sleep(1)
            memory.append(resident(server))
    half = len(memory) // 2
    latencies = sorted(admitted)
    first = max(memory[half // 2 : half])
    last = max(memory[half:])
    middle = latencies[len(latencies) // 2]
    late = latencies[int(0.99 * len(latencies))]
    print(
        f"{minutes:g} minutes of {times}x the clients: {len(admitted):,} answers, median "
        f"{middle:.2f} s, p99 {late:.2f} s; {len(refused):,} refused; memory {first:.0f} MiB, "
        f"then {last:.0f} MiB"
    )
    return last < GROWTH * first


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--freezes", type=int, default=100)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    folder = owned.folder("served")
    rng = random.Random(options.seed)
    fine = [
        not options.kills or kills(folder, options.kills, rng),
        not options.freezes or freezes(folder, options.freezes, rng),
        not options.minutes or overload(folder, options.minutes),
    ]
    return not all(fine)


if __name__ == "__main__":
    sys.exit(main())
