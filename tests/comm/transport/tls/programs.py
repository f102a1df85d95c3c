"""The ranks' programs of test_jobs.py: `python -m tests.comm.transport.tls.programs NAME
ARGUMENTS`.
"""

import importlib
import os
import random
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm.launch import identity
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.mpi import tagged
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.errors import RankMismatch, UsageError
from tests.support.collectives import in_place
from tests.support.comm.relay import Relay

MARKER = b"the-known-plaintext-of-this-test"
NUMBER = 1234.5678


def marked(nbytes):
    return np.frombuffer(MARKER * (nbytes // len(MARKER)), np.uint8).copy()


def calls(comm):
    """Make every kind of call, with bytes that a capture would recognize, and check the results."""
    right = (comm.rank + 1) % comm.size
    left = (comm.rank - 1) % comm.size
    for n in (1, 1000, 700_001):
        for algorithm in ("auto", "ring", "halving_doubling", "hierarchical"):
            x = (np.arange(n) % 61 * (comm.rank + 1)).astype(
                np.float16 if n == 1000 else np.float32
            )
            assert (
                in_place(comm.allreduce, x, algorithm=algorithm)
                == np.arange(n) % 61 * sum(range(comm.size + 1))
            ).all()
        assert (comm.iallreduce(np.full(n, NUMBER), "max").wait() == NUMBER).all()
        assert (comm.reduce_scatter(np.full(n, NUMBER), "min") == NUMBER).all()
    for nbytes in (0, 64, 2 << 20):
        x = marked(nbytes)
        assert (comm.broadcast(x * (comm.rank == 0)) == x).all()
        rows = np.stack([x * (rank == comm.rank) for rank in range(comm.size)])
        assert (in_place(comm.allgather, rows) == x).all()
        assert (
            in_place(comm.alltoall, rows + np.uint8(comm.rank))[left] == x + np.uint8(left)
        ).all()
        comm.send(x, right)
        assert (comm.recv(np.empty_like(x), left) == x).all()
        # before its message: see docs/limits.md
        received = tagged.receive(comm.transport, y := np.empty_like(x), None, 5)
        assert comm.allgather_object((comm.rank, x.tobytes())) == [
            (rank, x.tobytes()) for rank in range(comm.size)
        ]
        sent = tagged.send(comm.transport, x, right, 5)
        received.wait(), sent.wait()
        assert (received.source, y.tobytes()) == (left, x.tobytes())
    comm.barrier()


def everything():
    def through_mpi(*arguments):
        raise AssertionError("a message went to MPI")

    for name in ("_start", "_run_collective", "library_allreduce"):
        setattr(MpiTransport, name, through_mpi)
    tagged._Piece = through_mpi
    comm = hpcai.init(encrypt=True)
    calls(comm)
    for part in (
        comm.split(comm.rank % 2, -comm.rank),
        comm.split(comm.rank % 2, -comm.rank),
        comm.group([2, 0, 3, 1]),
    ):
        assert part.allgather_object(comm.rank) == list(part.transport.ranks)
        assert in_place(part.allreduce, np.array([comm.rank]), algorithm="ring")[0] == sum(
            part.transport.ranks
        )
    assert (comm.split(None if comm.rank else 0) is None) == bool(comm.rank)
    columns = np.asfortranarray(np.arange(6.0).reshape(2, 3))
    comm.send(columns, comm.rank)
    comm.receive(copy := np.empty_like(columns), comm.rank).wait()
    assert (copy == columns).all()
    with pytest.raises(RankMismatch, match="ranks disagree"):
        comm.allreduce(np.ones(comm.rank + 1))
    with pytest.raises(UsageError, match='algorithm="mpi" would send data unencrypted'):
        comm.allreduce(np.ones(3), algorithm="mpi")
    with pytest.raises(UsageError, match="comm.mpi would send data unencrypted"):
        _ = comm.mpi
    from mpi4py import MPI

    guest = hpcai.init(MPI.COMM_WORLD.Split(comm.rank % 2))
    assert in_place(guest.allreduce, np.ones(100_000))[-1] == 2
    from hpcai.comm.gpu import mpi_aware
    from hpcai.comm.watchdog import watch

    os.environ["HPCAI_GPU_MPI"] = "1"
    assert not mpi_aware.takes_gpus(comm.transport)
    assert all(answer.snapshot for answer in watch.watch.ask_twice(range(comm.size)).values())
    comm.barrier()
    print(f"fine {comm.rank}")


def through_relay(strike, *training):
    """Rank 0's messages to rank 2 pass a relay in rank 0's own process.

    training: options, to train instead of summing.
    """
    meet = MpiTransport._make_route

    def with_relay(transport):
        route = meet(transport)
        if transport.rank == 0:
            peer = route.network.peers[route.names[2]]
            relay = Relay(peer.endpoints[0][1])
            relay.strike_later(strike, 1 << 20, random.Random(1))
            route.network.peers[route.names[2]] = peer._replace(
                endpoints=[("127.0.0.1", relay.port)]
            )
        return route

    MpiTransport._make_route = with_relay
    if training:
        from hpcai.train.__main__ import main

        sys.exit(main(training))
    comm = hpcai.init(encrypt=True)
    for _ in range(200):
        assert (
            in_place(comm.allreduce, np.ones(500_000), algorithm="hierarchical") == comm.size
        ).all()
    print(f"finished {comm.rank}")


def late():
    comm = hpcai.init(encrypt=True)
    comm.set_timeout(2)
    if comm.rank:
        time.sleep(100)
    comm.barrier()


def channel():
    from hpcai.coupling import Channel

    Channel(hpcai.init(program="learner", encrypt=True), group_size=1)


def torch_calls():
    import torch
    import torch.distributed as dist

    import hpcai.torch

    dist.init_process_group("hpcai")
    assert hpcai.init().transport.route is not None
    rank = dist.get_rank()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(300, 300))
    model(torch.full((1, 300), rank + 1.0)).sum().backward()
    assert (model.module.weight.grad == 1.5).all()
    x = torch.full((50_000,), float(rank))
    assert dist.recv(x) == 0 if rank else dist.send(x, 1) is None
    assert not x.any()
    with pytest.raises(UsageError, match='backend "gloo" would send data unencrypted'):
        dist.new_group(backend="gloo")
    with pytest.raises(UsageError, match="ProcessGroupGloo would send data unencrypted"):
        dist.ProcessGroupGloo(dist.HashStore(), rank, 2)
    assert dist.ProcessGroupGloo(dist.HashStore(), 0, 1).size() == 1
    with pytest.raises(UsageError, match="torch.distributed.rpc would send data unencrypted"):
        dist.rpc.init_rpc(f"worker{rank}", rank=rank, world_size=2)
    hpcai.init(encrypt=True)  # groups over hpcai are no obstacle
    print(f"fine {rank}")


def torch_channel_first(channel, second, folder):
    """Open a channel of PyTorch; then ask for encryption, or import hpcai.torch in a job that
    encrypts.
    """
    import torch.distributed as dist

    if second == "request":
        importlib.import_module("hpcai.torch")
    rank = launch().rank
    store = f"file://{folder}/store"
    if channel == "rpc":
        options = dist.rpc.TensorPipeRpcBackendOptions(init_method=store)
        dist.rpc.init_rpc(f"worker{rank}", rank=rank, world_size=2, rpc_backend_options=options)
    else:
        dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    if second == "request":
        with pytest.raises(UsageError, match=f"{channel}.? would send data unencrypted"):
            hpcai.init(encrypt=True)
        assert not identity.encrypts()
    else:
        identity.ask()
        with pytest.raises(UsageError, match=f"{channel}.? would send data unencrypted"):
            importlib.import_module("hpcai.torch")
    if channel == "rpc":
        dist.rpc.shutdown()
    else:
        dist.barrier()
        dist.destroy_process_group()
    assert hpcai.init(encrypt=True).transport.route is not None
    print(f"fine {rank}")


def captured(folder):
    """Train on marked data and make all calls."""
    comm = hpcai.init()
    calls(comm)
    data = (
        (np.full((64, 50), NUMBER, np.float32), np.arange(64) % 2)
        if comm.rank == 0
        else (None, None)
    )
    hpcai.fit("mlp", data, hidden=(8,), steps=3, batch=8, run_dir=Path(folder, MARKER.decode()))
    from hpcai.comm.watchdog import watch

    assert watch.watch.ask_twice([1 - comm.rank])[1 - comm.rank].snapshot
    comm.barrier()
    print(f"encrypts {identity.encrypts()}")


def capture(folder):
    """On the first of the test's two hosts, record all frames of its link from before a rank's
    start until after its end.
    """
    command = [sys.executable, "-m", __spec__.name, "captured", folder]
    if launch().rank:
        os.execv(command[0], command)
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as link:
        link.setsockopt(socket.SOL_SOCKET, 33, 1 << 28)  # SO_RCVBUFFORCE
        link.bind(("eth0", 0))
        link.settimeout(0.2)
        frames = []
        ended = threading.Event()

        def record():
            while True:
                try:
                    frames.append(link.recv(1 << 17))
                except TimeoutError:
                    if ended.is_set():
                        return

        (recorder := threading.Thread(target=record)).start()
        code = subprocess.run(command, close_fds=False).returncode
        ended.set()
        recorder.join()
        _, dropped = struct.unpack("II", link.getsockopt(263, 6, 8))  # PACKET_STATISTICS
    Path(folder, "capture").write_bytes(b"".join(frames))
    sys.exit(code or (dropped and f"{dropped} frames were not recorded"))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
