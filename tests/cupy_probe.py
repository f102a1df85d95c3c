"""Prints, as JSON, how the `cupy` on sys.path behaves without a GPU. test_standin.py runs it on cupy and on the stand-in.

cupy's wheels hold its Cython source compiled, with the source's signatures in the docstrings. Without a GPU that code still checks
arguments, makes views and handles CUDA's status, so the probe executes it. Arguments: the names whose signatures to print.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import json
import re
import sys
from typing import Any

import numpy as np

RUNTIME = """
check_status(0); check_status(700); deviceCanAccessPeer(0, 1); deviceEnablePeerAccess(1); driverGetVersion() >= 0
eventDestroy(0); eventQuery(0) in NO_GPU; eventRecord(0, 0); eventSynchronize(0); free(0); getDeviceCount(); getDeviceProperties(0)
hostRegister(4096, 4096, 0); hostUnregister(4096); ipcCloseMemHandle(0); ipcGetEventHandle(0); ipcGetMemHandle(0)
ipcOpenEventHandle(bytes(64)); ipcOpenMemHandle(bytes(64)); malloc(8); memcpyAsync(host.ctypes.data, host.ctypes.data, 1, 4, 0)
memcpyDefault; memcpyDeviceToDevice; memsetAsync(0, 0, 1, 0); runtimeGetVersion() >= 12000; streamQuery(0) in NO_GPU
streamWaitEvent(0, 0); CUDARuntimeError(2).status; CUDARuntimeError(217).args; CUDARuntimeError(600).args; CUDARuntimeError(704).args
"""
CUDA = """
Device(); Device(1).id; Device(0).use(); Device(0).synchronize(); Device(0).mem_info; Device(0).compute_capability
Device(0).attributes; Device(0).pci_bus_id; Device(1) == cuda.Device(1); Device(0) in {0}; Event(disable_timing=True)
Event(interprocess=True); Stream(non_blocking=True); Stream.null.ptr; Stream.null.done; Stream.null.synchronize()
Stream.null.record(event); Stream.null.wait_event(event); Stream.null.use(); alloc(8); get_current_stream(); get_device_id()
is_available(); UnownedMemory(4096, 8, None, 1).device_id; MemoryPointer(memory, 16).ptr; memory.OutOfMemoryError(1, 2).args
nvrtc.getVersion()[2:]; compiler.compile_using_nvrtc(KERNEL, ('-std=c++17',), '75', filename='a.cu')[1:]
compiler.compile_using_nvrtc(KERNEL, (), '75')[0][:0]
"""
OBJECTS = """
event.done; event.record(); event.synchronize(); x; x.T; x.nbytes; x.itemsize; x.ndim; x.size; len(x); x.device.id; x.data.device_id
x.reshape(-1); x.reshape(3, -1); x.reshape(5); x.ravel(); x.view('u1'); x.view('f8'); x.T.view('u1'); x.view(bfloat16)
x.transpose(1, 0); x.swapaxes(0, 1); x.squeeze(); x.squeeze(0); x.astype('f4', copy=False) is x; x.astype('f8', casting='safe')
x.flags.writeable; x.ctypes; x.__array_interface__; np.asarray(x); hash(x); bool(x); x.item(); x.max(initial=0)
x.set(host); x.set([1]); x.set(np.ones(3, 'f4')); x.get(cuda.Stream.null, out=host); x.get(cuda.Stream.null, out=np.ones(3, 'f4'))
cupy.ndarray((5, 7), 'f4', x.data, (0, 0)); cupy.ndarray((-1,), 'f4', x.data); cupy.empty(1, 'U3'); cupy.empty(1, float8)
cupy.empty(1, bfloat16); cupy.zeros(1); cupy.ascontiguousarray(x) is x; cupy.asnumpy(host) is host; cupy.may_share_memory(x, x.T)
cupy.add(x, x, where=True); cupy.packbits(x.view('u1'), 0); cupy.unpackbits(x.view('u1'), axis=0); cupy.RawModule()
x[1]; x[1, 2]; x[1:3]; x[:, ::2]; x[::-1]; x[...]; x[9]; x[0, 0, 0]; len(x[0, 0]); x[0, 0].view('u1'); x[0, :3].view('f8')
cupy.may_share_memory(x[0], x[1]); x[:, ::2].set(np.ones((4, 3), 'f4'))
"""
EXPRESSIONS = [
    prefix + expression
    for prefix, text in (("cuda.runtime.", RUNTIME), ("cuda.", CUDA), ("", OBJECTS))
    for expression in re.split(r"; |\n", text.strip())
]
"""Expressions whose value or exception must be the same in both libraries."""

NO_GPU = (35, 100)
"""CUDA's status without a driver, and without a device."""

KERNEL = 'extern "C" __global__ void clear(int* x) { *x = 0; }'
C_TYPES = {"intptr_t": "int", "size_t": "int", "_ndarray_base": "ndarray"}


def signature(value: Any) -> dict[str, Any]:
    """Return the parameters in order, each with its default, and the declared return type. None stands for unknown."""
    if not callable(value) or type(value).__name__ in ("ufunc", "_Adding", "_GUFunc"):
        return {"parameters": None, "returns": None}
    if embedded := re.fullmatch(r"[\w.]+\((.*)\)(?: -> (\w+))?", (value.__doc__ or "").strip().partition("\n")[0]):
        parameters = [re.sub(r"^[\w ]+ (?=\w+(=|$))", "", text) for text in embedded[1].split(", ")]
        parameters = [text.replace("cudaIpcMemLazyEnablePeerAccess", "1") for text in parameters]
        returns = C_TYPES.get(embedded[2], embedded[2])
    else:
        inspected = inspect.signature(value)
        parameters = [str(parameter.replace(annotation=parameter.empty)) for parameter in inspected.parameters.values()]
        returns = None if inspected.return_annotation is inspected.empty else str(inspected.return_annotation).partition("[")[0]
    parameters = [text.replace("<class 'float'>", "float") for text in parameters if text not in ("", "self", "*")]
    return {"parameters": parameters, "returns": None if inspect.isclass(value) else returns}


def outcome(expression: str, scope: dict[str, Any]) -> str:
    """Describe the value of an expression, or the exception that it raises."""
    try:
        value = eval(expression, scope)
    except Exception as error:
        status = getattr(error, "status", "")
        return f"raises {type(error).__name__}({type(error).__base__.__name__}) {'no GPU' if status in NO_GPU else status}"
    if isinstance(value, scope["cupy"].ndarray):
        return f"array {value.dtype} {value.shape} {value.strides} at {value.data.ptr}, contiguous: {value.flags.c_contiguous}"
    return repr(value)


def main(names: list[str]) -> None:
    import cupy
    import cupyx.scipy.special

    from hpcai.comm.gpu import peers, streams
    from hpcai.core.xp import bfloat16, float8

    cuda = cupy.cuda
    if cached := getattr(cuda.compiler, "_get_arch_for_options_for_nvrtc", None):
        cuda.compiler._get_arch_for_options_for_nvrtc = cached.__wrapped__  # only its cache needs a GPU
    memory = cuda.UnownedMemory(4096, 96, None, 0)  # never read
    event = cuda.Event.__new__(cuda.Event)
    event.ptr = 0
    scope = {"cupy": cupy, "cuda": cuda, "np": np, "NO_GPU": NO_GPU, "bfloat16": bfloat16, "float8": float8, "event": event}
    scope |= {"memory": memory, "host": np.ones(3), "x": cupy.ndarray((4, 6), "f4", cuda.MemoryPointer(memory, 0))}
    scope |= {"order": streams, "peers": peers, "cupyx": cupyx, "KERNEL": KERNEL}
    queries = "peers._Query(cuda.runtime, 0).done", "order.is_done(event)", "order.is_done(cuda.Stream.null)"
    if not importlib.import_module("cupy.cuda.nccl").available:
        names = [name for name in names if ".nccl." not in name]
    report = {
        "file": cupy.__file__,
        "signatures": {name: signature(functools.reduce(getattr, name.split("."), cupy)) for name in names},
        "outcomes": {
            expression: outcome(expression, scope) for expression in (*EXPRESSIONS, "callable(cupyx.scipy.special.erf)")
        },
        "queries": [outcome(expression, scope) for expression in queries],
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main(sys.argv[1:])
