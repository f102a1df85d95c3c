"""The cost of --encrypt between hosts: an all-reduce over TLS against the same call without it, in
alternating rounds.

bench/two_hosts.sh 1gbit 1 python -m bench.encryption
bench/two_hosts.sh 10gbit 1 python -m bench.encryption --sizes 8,65536,67108864
"""

from __future__ import annotations

import argparse
import statistics
import time

import numpy as np

import hpcai
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import identity
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.tls import route


def seconds(comm: Communicator, x: np.ndarray, calls: int) -> float:
    """Return the slowest rank's time of a call."""
    comm.barrier()
    begin = time.perf_counter()
    for _ in range(calls):
        comm.allreduce(x)
    return float(comm.allreduce(np.array([(time.perf_counter() - begin) / calls]), "max")[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--sizes", default="8,65536,1048576,16777216", help="bytes of the f32 arrays"
    )
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()
    plain = hpcai.init()
    plain.on_root(identity.make_default_key)
    duplicate = plain.mpi.Dup()
    # a job has only one kind
    encrypted = Communicator(MpiTransport(duplicate, route=route.meet(duplicate)))
    rows = ["| bytes | plain | encrypted | encrypted / plain |", "|---|---|---|---|"]
    for nbytes in map(int, args.sizes.split(",")):
        x = np.zeros(nbytes // 4, np.float32)
        calls = max(2, min(200, (8 << 20) // nbytes))
        rounds = [
            (seconds(plain, x, calls), seconds(encrypted, x, calls)) for _ in range(args.rounds + 1)
        ][1:]
        plain_s, encrypted_s = (statistics.median(times) for times in zip(*rounds, strict=True))
        ratio = statistics.median(second / first for first, second in rounds)
        rows.append(
            f"| {nbytes:,} | {1e3 * plain_s:.3f} ms | {1e3 * encrypted_s:.3f} ms | {ratio:.2f} |"
        )
    if plain.rank == 0:
        print("\n".join([f"{plain.size} ranks, {plain.transport.describe()}", *rows]))


if __name__ == "__main__":
    main()
