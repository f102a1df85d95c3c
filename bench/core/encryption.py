"""The cost of --encrypt between hosts: an all-reduce with and without TLS, in alternating rounds.

bench/two_hosts.sh 1gbit 1 python -m bench.core.encryption
bench/two_hosts.sh 10gbit 1 python -m bench.core.encryption --sizes 8,65536,67108864
"""

from __future__ import annotations

import statistics
from functools import partial

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import slowest_rank_seconds
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import identity
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.tls import route


def main() -> None:
    parser = new_parser("core.encryption", __doc__)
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
    rows = [table_header("bytes", "plain", "encrypted", "encrypted / plain")]
    for nbytes in map(int, args.sizes.split(",")):
        x = np.zeros(nbytes // 4, np.float32)
        calls = max(2, min(200, (8 << 20) // nbytes))
        plain_times = []
        encrypted_times = []
        for _ in range(args.rounds + 1):
            plain_times.append(slowest_rank_seconds(plain, partial(plain.allreduce, x), calls))
            encrypted_times.append(
                slowest_rank_seconds(encrypted, partial(encrypted.allreduce, x), calls)
            )
        del plain_times[0], encrypted_times[0]  # the warm-up round
        plain_s = statistics.median(plain_times)
        encrypted_s = statistics.median(encrypted_times)
        ratio = median_ratio(encrypted_times, plain_times)
        rows.append(
            table_row(
                f"{nbytes:,}",
                f"{1e3 * plain_s:.3f} ms",
                f"{1e3 * encrypted_s:.3f} ms",
                f"{ratio:.2f}",
            )
        )
    print_on_root(plain, "\n".join([f"{plain.size} ranks, {plain.transport.describe()}", *rows]))


if __name__ == "__main__":
    main()
