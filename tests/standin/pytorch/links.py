"""An NCCL communicator of PyTorch: kernels that exchange tensors through files, and their watchdog."""

from __future__ import annotations

import ctypes
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tests.standin.simulated import calls, faults, machine

from . import streams, tensors


class TensorExchange(NamedTuple):
    """One rank's part in a collective or a message.

    name: what both ends must agree on, besides the bytes.
    sent, received: tensors by peer.
    combine: reduces all that arrives, for which `received` then repeats one tensor.
    """

    name: str
    sent: dict[int, Tensor]
    received: dict[int, Tensor]
    combine: Callable[[list[Tensor]], Tensor] | None = None


def _node() -> int:
    """Return the simulated node of this process. Each has GPUs of its own."""
    rank = int(os.environ.get("PMI_RANK") or os.environ.get("OMPI_COMM_WORLD_RANK") or 0)
    ranks_per_node = os.environ.get("HPCAI_RANKS_PER_NODE", "")
    if ranks_per_node.isdigit():
        return rank // int(ranks_per_node)
    return int(os.environ.get("SLURM_NODEID", 0))


class NcclLink:
    """A communicator of some ranks, with its stream. Making it blocks until all have come."""

    def __init__(self, store: Any, key: str, rank: int, ranks: Sequence[int], device: int):
        self.stream = torch.cuda.Stream(device)
        self._rank = rank
        self._files = Counter[tuple[str, str, int]]()
        self.is_aborted = False
        self.end: machine.Position | None = None  # of its latest kernel
        if rank == ranks[0]:
            store.set(f"{key}/name", os.urandom(8).hex())
        store.set(f"{key}/{rank}", f"{device} of node {_node()}")
        self._name = store.get(f"{key}/name").decode()
        gpus = [store.get(f"{key}/{peer}").decode() for peer in ranks]
        if len(set(gpus)) < len(gpus) and faults.asked("nccl_isolated") is None:
            raise torch.distributed.DistBackendError(
                f"NCCL error: invalid usage. Duplicate GPU detected : the ranks are on {gpus}"
            )

    def next_path(self, kind: str, way: str, peer: int) -> Path:
        """Return the next file of a kind "to" or "from" a peer."""
        self._files[kind, way, peer] += 1
        ends = f"{self._rank}-{peer}" if way == "to" else f"{peer}-{self._rank}"
        name = f"nccl-{self._name}-{ends}-{kind}{self._files[kind, way, peer]}"
        return Path(tempfile.gettempdir(), name)


def _flat(x: Tensor) -> Tensor:
    """Return a tensor as NCCL sees it: an address and a count."""
    return tensors.on_host(x).as_strided((x.numel(),), (1,))


class FileTransfer:
    """An exchange on its way. It holds no device tensor, whose memory may thus be reused."""

    def __init__(self, link: NcclLink, exchange: TensorExchange):
        self._name = exchange.name
        self._combine = exchange.combine
        sent, received = exchange.sent, exchange.received
        self._sent = {link.next_path("data", "to", peer): _flat(x) for peer, x in sent.items()}
        self._received = {
            link.next_path("data", "from", peer): _flat(x) for peer, x in received.items()
        }
        # Where data goes one way, the receiver says that it is ready, and the sender waits for it.
        self._ready = [link.next_path("ready", "to", peer) for peer in received.keys() - sent]
        self.awaited = [link.next_path("ready", "from", peer) for peer in sent.keys() - received]
        self.awaited += self._received

    def _header(self, x: Tensor) -> bytes:
        return f"{self._name} of {x.nbytes} bytes".encode()

    def post(self) -> None:
        for path in self._ready:
            path.touch()
        for path, x in self._sent.items():
            content = ctypes.string_at(x.data_ptr(), x.nbytes)
            path.with_suffix(".part").write_bytes(self._header(x) + b"\n" + content)
            path.with_suffix(".part").rename(path)

    def finish(self) -> bool:
        """Write the results if all has arrived, and return whether it has."""
        if not all(map(Path.exists, self.awaited)):
            return False
        arrived = [self._read(path, x) for path, x in self._received.items()]
        results = [self._combine(arrived)] if self._combine and arrived else arrived
        for x, result in zip(self._received.values(), results, strict=False):
            x.copy_(result)
        for path in self.awaited:
            path.unlink()
        return True

    def _read(self, path: Path, like: Tensor) -> Tensor:
        header, _, content = path.read_bytes().partition(b"\n")
        if header != self._header(like):
            raise RuntimeError(
                f"simulated NCCL: expected {self._header(like).decode()}, got {header.decode()}; "
                "the real one would hang or give wrong data"
            )
        return torch.frombuffer(bytearray(content), dtype=like.dtype) if content else like


class NcclKernel:
    """Exchanges that run together, queued on a stream. end: the position behind them."""

    def __init__(
        self, link: NcclLink, exchanges: list[TensorExchange], stream: Any, timeout: timedelta
    ):
        if faults.asked("nccl_isolated") is not None:
            raise torch.distributed.DistBackendError("NCCL error: unhandled cuda error")
        self._link = link
        self._name = exchanges[0].name
        self._timeout_s = timeout.total_seconds()
        self._queued_at = time.monotonic()
        with tensors.plainly():
            self._transfers = [FileTransfer(link, exchange) for exchange in exchanges]
        calls.note("kernel", f"nccl_{self._name.split()[0]}")
        queue = streams.queue_of(stream.device_index, stream.stream_id)
        with machine.turn:
            # NCCL runs the kernels of a communicator in order, also on different streams.
            self._posted = queue.give(self._post, after=[link.end] if link.end else [])
            self.end = link.end = queue.give(self._has_ended)
            machine.on_tick.add(self._watch)

    def _post(self) -> None:
        with tensors.plainly():
            for transfer in self._transfers:
                transfer.post()

    def _has_ended(self) -> bool:
        if faults.asked("nccl_link") is None:
            with tensors.plainly():
                self._transfers = [one for one in self._transfers if not one.finish()]
        return not self._transfers or self._link.is_aborted

    def _watch(self) -> None:
        """Serve a peer that waits, and end the process after the timeout, as PyTorch does."""
        if self.end.is_reached():
            machine.on_tick.discard(self._watch)
        elif time.monotonic() - self._queued_at > self._timeout_s and not self.end.hurry():
            print(
                f"Watchdog caught collective operation timeout: WorkNCCL(OpType={self._name}, "
                f"Timeout(ms)={1000 * self._timeout_s:.0f}). We are taking the entire process down.",
                file=sys.stderr,
                flush=True,
            )
            os.abort()
        elif any(path.exists() for one in self._transfers for path in one.awaited):
            self._posted.hurry()
