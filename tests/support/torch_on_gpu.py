"""Puts the real PyTorch on the simulated GPU, as its experimental Python device "card".

Autograd's device thread and DDP's reducer are real. An operator computes on host copies, which it
reads and writes through the current stream, so a missing wait gives wrong data. Stand-ins are the
streams of `torch.cuda`, DLPack, and the backend "vendor", which has the streams of ProcessGroupNCCL
and sends by the simulated NCCL. `install` cannot be undone, so call it in a process of its own.
"""

import contextlib
import functools
import importlib
import threading

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_map

from hpcai.comm.gpu.nccl import OPERATIONS, TYPES
from hpcai.torch.backend.group import ProcessGroupIdentity
from hpcai.torch.gradients import other_groups
from tests.support import device

cupy = device.library("cupy")
nccl = importlib.import_module("cupy.cuda.nccl")
aten = torch.ops.aten
KEY = "PrivateUse1"

_libraries = []
_current = threading.local()
_gpu = []


def install(gpu):
    """Make the device "card" of this GPU, and register the backend "vendor"."""
    _gpu.append(cupy.cuda.Device(gpu))
    _gpu[0].use()
    torch.utils.backend_registration._setup_privateuseone_for_python_backend("card")
    operators, fallback = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    _libraries.extend((operators, fallback))
    operators.impl("empty_strided", _empty_strided, KEY)
    operators.impl("empty.memory_format", _empty, KEY)
    operators.impl("_copy_from", _copy_from, KEY)
    on_cpu = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
    for name in ("as_strided", "view", "_reshape_alias"):
        operators.impl(name, functools.partial(getattr(aten, name).default.redispatch, on_cpu), KEY)
    fallback.fallback(_run_on_host, KEY)

    _replace_method("__dlpack__", _export)
    _replace_method("__dlpack_device__", lambda x: as_cupy(x).__dlpack_device__())
    _replace_method("data_ptr", lambda x: as_cupy(x).data.ptr)
    torch.from_dlpack = _import
    torch.cuda.current_stream = lambda device=None: _stream()
    torch.cuda.ExternalStream = lambda handle, device: Stream(handle)
    torch.cuda.stream = _using
    dist.Backend.register_backend("vendor", VendorGroup, devices=["cpu", "card"])

    class Card(cupy.cuda.Device):
        """The rank's GPU, whatever the index: each card has the index 0."""

        def __init__(self, index=None):
            super().__init__(gpu)

    cupy.cuda.Device = Card


def _is_on_card(x):
    return isinstance(x, torch.Tensor) and x.device.type == "card"


def _replace_method(name, on_card):
    original = getattr(torch.Tensor, name)

    def method(x, **named):
        return (on_card if _is_on_card(x) else original)(x, **named)

    setattr(torch.Tensor, name, method)


# Streams.


class Stream:
    def __init__(self, handle):
        self.cuda_stream = handle

    def __cuda_stream__(self):
        return 0, self.cuda_stream

    def of_cupy(self):
        return cupy.cuda.Stream.from_external(self) if self.cuda_stream else cupy.cuda.Stream.null

    def record_event(self):
        with _gpu[0]:
            return self.of_cupy().record()

    def wait_event(self, event):
        with _gpu[0]:
            self.of_cupy().wait_event(event)


def _stream():
    return getattr(_current, "stream", None) or Stream(0)


@contextlib.contextmanager
def _using(stream):
    before = _stream()
    _current.stream = stream
    try:
        yield
    finally:
        _current.stream = before


# Tensors.


def _on_memory(memory, dtype, size, stride):
    x = torch._C._acc.create_empty_tensor((memory.size // dtype.itemsize,), dtype)
    x.untyped_storage().memory = memory
    meta = torch._C.DispatchKeySet(torch._C.DispatchKey.Meta)
    set_ = aten.set_.source_Storage_storage_offset
    return set_.redispatch(meta, x, x.untyped_storage(), 0, size, stride)


def _empty_strided(size, stride, dtype=None, **_):
    dtype = dtype or torch.float32
    extent = 1 + sum(max(0, n - 1) * step for n, step in zip(size, stride, strict=True))
    with _gpu[0], _stream().of_cupy():
        return _on_memory(cupy.empty(extent * dtype.itemsize, "u1"), dtype, size, stride)


def _empty(size, **named):
    return _empty_strided(size, torch.empty(size, device="meta").stride(), **named)


def as_cupy(x):
    """Return a view of a tensor, without a wait."""
    start = x.untyped_storage().memory.data + x.storage_offset() * x.itemsize
    strides = [step * x.itemsize for step in x.stride()]
    return cupy.ndarray(tuple(x.shape), str(x.dtype).removeprefix("torch."), start, strides)


def _export(x, **named):
    with _gpu[0], _stream().of_cupy():
        return as_cupy(x).__dlpack__(**named)


def _import(x):
    assert x.ndim == 1
    return _on_memory(x.view("u1"), getattr(torch, x.dtype.name), x.shape, (1,))


def _copy_from(source, target, non_blocking=False):
    _run_on_host(torch.Tensor.copy_, target, source)
    return target


def _run_on_host(operator, *arguments, **named):
    downloaded = {}
    originals = {}

    def to_host(x):
        if not _is_on_card(x):
            return "cpu" if isinstance(x, torch.device) else x
        memory = x.untyped_storage().memory
        if id(memory) not in downloaded:
            copy = memory.get()
            downloaded[id(memory)] = memory, torch.from_numpy(copy), copy.copy()
        _, raw, _ = downloaded[id(memory)]
        view = raw.view(x.dtype).as_strided(x.shape, x.stride(), x.storage_offset())
        originals[id(view)] = x, view
        return view

    def to_card(x):
        if id(x) in originals:
            return originals[id(x)][0]
        return x.to("card") if torch.is_tensor(x) else x

    with _gpu[0], _stream().of_cupy():
        arguments, named = tree_map(to_host, (arguments, named))
        results = operator(*arguments, **named)
        for memory, raw, before in downloaded.values():
            # Only what has changed, since another stream may work on the rest.
            (changed,) = (raw.numpy() != before).nonzero()
            if changed.size:
                span = slice(changed[0], changed[-1] + 1)
                memory[span].set(raw.numpy()[span])
    return results if operator is torch.Tensor.copy_ else tree_map(to_card, results)


# The process group.


class Work(dist.Work):
    def __init__(self, wait, tensors=None):
        super().__init__()
        self._wait = wait
        self._tensors = tensors

    def wait(self, timeout=None):
        self._wait()
        return True

    def get_future(self):
        self.wait()
        future = torch.futures.Future()
        future.set_result(self._tensors)
        return future


class VendorGroup(ProcessGroupIdentity):
    """Attributes: sent_bytes counts an all-reduce as a ring sends it."""

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size, store)
        if rank == 0:
            store.set("id", nccl.get_unique_id())
        self._comm = nccl.NcclCommunicator(size, store.get("id"), rank)
        self._own_stream = cupy.cuda.Stream(non_blocking=True)
        self._messages = []
        self.sent_bytes = 0

    def getBackendName(self):
        return "vendor"

    def _launch(self, call, tensors):
        with _gpu[0]:
            self._own_stream.wait_event(_stream().record_event())
            call(self._own_stream.ptr)
            end = self._own_stream.record()
        return Work(lambda: _stream().wait_event(end), tensors)

    def allreduce(self, tensors, options=None):
        x = as_cupy(tensors[0])
        self.sent_bytes += 2 * x.nbytes * (self.size() - 1) // self.size()
        asked = dist.ReduceOp.SUM if options is None else options.reduceOp
        op = next(OPERATIONS[name] for name, its in other_groups.OPERATIONS.items() if asked == its)
        arguments = x.data.ptr, x.data.ptr, x.size, TYPES[x.dtype.name], op
        return self._launch(functools.partial(self._comm.allReduce, *arguments), tensors)

    def broadcast(self, tensors, options):
        if self.rank() != options.rootRank:
            tensors[0].zero_()
        return self.allreduce(tensors)

    def _allgather_base(self, whole, chunk):
        self.sent_bytes += chunk.nbytes * (self.size() - 1)
        arguments = chunk.data_ptr(), whole.data_ptr(), chunk.nbytes, 0
        return self._launch(functools.partial(self._comm.allGather, *arguments), [whole])

    def send(self, tensors, peer, tag):
        self.sent_bytes += tensors[0].nbytes
        self._messages.append((self._comm.send, tensors[0], peer))
        return Work(self._end_batch)

    def recv(self, tensors, peer, tag):
        self._messages.append((self._comm.recv, tensors[0], peer))
        return Work(self._end_batch)

    def _end_batch(self):
        def launch(stream):
            nccl.groupStart()
            for queue, x, peer in self._messages:
                queue(x.data_ptr(), x.nbytes, 0, peer, stream)
            nccl.groupEnd()

        if self._messages:
            self._launch(launch, None).wait()
            self._messages = []
