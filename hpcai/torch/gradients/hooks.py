"""A communication hook that reduces DistributedDataParallel's gradients with hpcai's reducers.

Gradients can be compressed with error feedback, and lie in memory that the ranks share.

DistributedDataParallel cuts gradients into buckets, and rebuilds the buckets after a step or two.
Compression has buckets of its own, which never change, so that a resumed run continues bit for bit.
Each starts as soon as the backward pass has made its gradients.
Without compression on three or more nodes, an element's position decides the order of its sum, so
the first step after a resume may round differently.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from hpcai.common.xp import Array
from hpcai.compress.codec import Codec
from hpcai.errors import UsageError
from hpcai.ops import foreign, wire
from hpcai.reduce import Caller
from hpcai.torch.backend import ddp, reductions
from hpcai.torch.backend.calls import profiled, refusals_as_invalid_call
from hpcai.torch.backend.group import SUM, ProcessGroupHpcai
from hpcai.torch.backend.tensors import array
from hpcai.torch.gradients import fsdp, other_groups
from hpcai.torch.gradients.compressed import ParameterReducers, ReducerFactory, by_name, views
from hpcai.torch.gradients.fsdp import ShardedHook
from hpcai.torch.gradients.symmetric import BucketMover

CODED_DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.complex64)

_compressing: weakref.WeakKeyDictionary[Any, weakref.ref[Hook]] = weakref.WeakKeyDictionary()
"""The hooks that compress, by their models, which own them."""


def hook(
    model: torch.nn.Module,
    compress: str | Codec | ReducerFactory | None = "none",
    *,
    smallest: int = 1024,
    feedback: bool = True,
    seed: int = 0,
    check_finite: bool = True,
) -> Hook | ShardedHook:
    """Register a communication hook with which hpcai reduces the gradients of `model`.

    With "none" the hook computes the same mean as DistributedDataParallel, without its copies:
    buckets move into memory that the ranks of a node share. Construct the model with
    gradient_as_bucket_view=True, so that gradients are not copied either.

    Args:
        model: a DistributedDataParallel or a model of `fully_shard`, over any backend. GPU tensors
            need cupy.
        compress: as for `GradientReducer`, such as "int8" or "auto"; or a function that returns a
            reducer (see hpcai.reduce) for a parameter's name and shape. A sharded model keeps no
            residuals, and takes bf16, fp16, fp8, and int8 or int4 with stochastic rounding.
        smallest: parameters of fewer elements are not compressed; if sharded, such modules.
        feedback: use error feedback: add the residual of earlier steps to each gradient.
        seed: of random choices.
        check_finite: as for `GradientReducer`; keep True with a GradScaler. It has no effect on a
            sharded model, or if `compress` is a function.
    Returns: the hook, whose `state_dict` goes into checkpoints.
    Raises: UsageError (no such compression; a model that has a hook; ranks without MPI).
    """
    is_ddp = isinstance(model, DistributedDataParallel)
    if not is_ddp and isinstance(model, torch.nn.Module):
        sharded = [part for part in model.modules() if hasattr(part, "set_custom_reduce_scatter")]
        if sharded:
            sharded_hook = ShardedHook(compress or "none", smallest, seed)
            if compress not in (None, "none"):
                fsdp.require_usable_groups(model)
            for module in sharded:
                module.set_custom_reduce_scatter(sharded_hook)
            return sharded_hook
    if not is_ddp:
        raise UsageError(
            "hook expected a DistributedDataParallel, or a model of fully_shard with "
            f"set_custom_reduce_scatter, got {type(model).__name__}; wrap the model first"
        )
    group = model.process_group
    on_gpu = model.device.type != "cpu"
    if on_gpu and callable(compress):
        raise UsageError("compress: expected a name or a Codec for GPU tensors, got a function")
    if callable(compress):
        factory = compress
        smallest = 0  # the function decides what to compress
    else:
        factory = by_name(compress, group.size(), seed=seed, feedback=feedback)
    is_wire = isinstance(compress, str) and compress in (*wire.BITS, "auto")
    if not isinstance(group, ProcessGroupHpcai):
        # Other codecs would call collectives on a part of the ranks, which the group cannot carry.
        group = other_groups.twin(group, model.device, is_flat=on_gpu and not is_wire)
    names = {parameter: name for name, parameter in model.module.named_parameters()}
    reducers = ParameterReducers(
        group.enter, names, factory, smallest, model.bucket_bytes_cap, check_finite
    )
    plain = compress in (None, "none") or (compress == "auto" and len(group.comm.layout.nodes) == 1)
    if on_gpu:
        new_hook: Hook = GpuHook(group, reducers, plain, model, host_waits=not is_wire)
    else:
        new_hook = Hook(group, reducers, plain, model, regroups=not callable(compress))
    try:
        model.register_comm_hook(None, lambda state, bucket: new_hook.reduce(bucket))
    except RuntimeError as error:
        raise UsageError(f"hook: {error}") from None
    if not plain:
        _compressing[model] = weakref.ref(new_hook)
    return new_hook


def compressing_hook_of(model: torch.nn.Module) -> Hook | None:
    """Return the hook that keeps residuals for a DistributedDataParallel in `model`, if any."""
    return next((_compressing[part]() for part in model.modules() if part in _compressing), None)


def _bucket_or_error(x: torch.Tensor, last_call: Future) -> torch.Tensor:
    """Return a bucket that has waited for the step's last call, or raise that call's error."""
    last_call.value().wait()
    return x


class Hook:
    """A communication hook, with this rank's residuals of compression."""

    _array = staticmethod(array)

    def __init__(
        self,
        group: ProcessGroupHpcai,
        compressed: ParameterReducers,
        plain: bool,
        model: Any,
        regroups: bool,
    ):
        """Use `hook` to make and register one.

        Args:
            plain: whether compression is off.
            regroups: whether compression may have buckets of its own.
        """
        self._ddp_reducer = weakref.ref(model.reducer)  # which owns this hook
        self._parameter_count = model._get_ddp_logging_data()["num_parameter_tensors"]
        # Then a step may lack its last bucket, so none can wait. They are never rebuilt.
        self._skips_buckets = getattr(model, "skip_all_reduce_unused_params", False)
        self._group = group
        self._compressed = compressed
        self.holder = compressed.holder
        compressed.caller = Caller(group.queue.overlaps, is_symmetric=True)
        self._is_uncompressed = plain
        self._buckets = BucketMover(model)
        self._regroups = regroups and not self._skips_buckets
        self._own_buckets: list[list[torch.Tensor]] = []
        self._bucket_of: dict[torch.Tensor, int] = {}
        self._begin_step()

    def _begin_step(self) -> None:
        self._waiting: list[tuple[torch.Tensor, list[torch.Tensor] | None]] = []
        self._last_call: Future = Future()  # its value is the future of `_finish`
        self._ready: dict[torch.Tensor, Array] = {}
        self._started: list[Future] = []
        self._lacking = [len(parameters) for parameters in self._own_buckets]
        self._seen: set[int] = set()

    def reduce(self, bucket: Any) -> Future:
        """Replace the gradients in a bucket by their mean over the ranks.

        DistributedDataParallel calls this method. Without a background thread, all buckets are
        reduced after the last one, so that ranks wait for each other only once a step.
        """
        with (
            refusals_as_invalid_call(),
            profiled(self._group, "allreduce_", "all_reduce", [bucket.buffer()]),
        ):
            return self._start(bucket)

    def _start(self, bucket: Any) -> Future:
        """Start a bucket's reduction, or queue it until the last bucket; return its future."""
        x = bucket.buffer()
        parameters = bucket.parameters()
        if self._skips_buckets:
            return self._submit(self._reduce, x, parameters, self._divisor())
        if id(parameters[0]) in self._seen:  # a backward pass has failed
            self._begin_step()
        self._seen.update(map(id, parameters))
        # In the first step of a static graph, every bucket claims to be the first.
        is_last = bucket.is_last() or len(self._seen) == self._parameter_count
        is_regrouped = self._regroups and self._compresses(x, parameters)
        if x.is_cpu:
            self._buckets.move(self._group, x, is_last, waits=is_regrouped)
        if is_regrouped:
            self._ready |= self._views(x, parameters)
        overlaps = self._group.queue.overlaps
        if is_regrouped or not overlaps:
            future = self._last_call.then(partial(_bucket_or_error, x))
            self._waiting.append((x, None if is_regrouped else parameters))
        else:
            future = self._submit(self._reduce, x, parameters, self._divisor())
        if overlaps and self._own_buckets:
            self._start_completed(parameters)
        elif is_last and self._ready:
            self._start_all()
        if is_last:
            if self._waiting:
                finished = self._submit(self._finish, self._waiting, self._started, self._divisor())
                finished.add_done_callback(self._last_call.set_result)
            self._begin_step()
            self._group.queue.take_over()  # backward has freed the cores
        return future

    def _views(self, x: torch.Tensor, parameters: list[torch.Tensor]) -> dict[torch.Tensor, Array]:
        return views(self._array(x), parameters)

    def _submit(self, call: Callable[..., None], written: Any, *arguments: Any) -> Future:
        return self._group.queue.submit(partial(call, written, *arguments), written).get_future()

    def _start_all(self) -> None:
        """Start all buckets of compression. The order of their first means numbers their states."""
        if not self._own_buckets:
            self._own_buckets = self._compressed.buckets(self._ready)
            if len(self._own_buckets) == 1:  # it is full only when backward has ended
                self._compressed.caller = self._compressed.caller._replace(overlaps=False)
            for number, parameters in enumerate(self._own_buckets):
                self._bucket_of |= dict.fromkeys(parameters, number)
        for parameters in self._own_buckets:
            self._start_mean(parameters)

    def _start_completed(self, arrived: list[torch.Tensor]) -> None:
        """Start the buckets of compression whose last gradients are among these."""
        for parameter in arrived:
            if (number := self._bucket_of.get(parameter)) is not None:
                self._lacking[number] -= 1
                if not self._lacking[number]:
                    self._start_mean(self._own_buckets[number])

    def _start_mean(self, parameters: list[torch.Tensor]) -> None:
        gradients = dict(zip(parameters, map(self._ready.__getitem__, parameters), strict=True))
        self._started.append(self._submit(self._compressed.mean, gradients))

    def _finish(self, waiting: list[Any], started: list[Future], divisor: int) -> None:
        """Reduce the buckets that have waited for the last one.

        waiting: each with its parameters, or with None if `_start_mean` has averaged it.
        """
        for future in started:
            future.wait()
        for x, parameters in waiting:
            if parameters is not None:
                self._reduce(x, parameters, divisor)
            elif divisor != self._group.comm.size:
                x.mul_(self._group.comm.size / divisor)

    def _compresses(self, x: torch.Tensor, parameters: list[torch.Tensor]) -> bool:
        is_coded = parameters[0].dtype in CODED_DTYPES  # a complex bucket has pairs of reals
        return is_coded and not self._is_uncompressed and not x.is_sparse

    def _divisor(self) -> int:
        return ddp.divisor(self._ddp_reducer(), self._group.comm.size)

    def _reduce(self, x: torch.Tensor, parameters: list[torch.Tensor], divisor: int) -> None:
        """Replace the gradients by their sum over the ranks, divided by `divisor`."""
        self._average(x, parameters)
        if divisor != self._group.comm.size:
            x.mul_(self._group.comm.size / divisor)

    def _average(self, x: torch.Tensor, parameters: list[torch.Tensor]) -> None:
        """Replace a bucket by its mean over the ranks."""
        if not self._compresses(x, parameters):
            self._average_exactly(x)
        else:
            x_f32 = x.float()
            self._compressed.reduce(self._array(x_f32), parameters)
            if x_f32 is not x:
                x.copy_(x_f32)

    def _average_exactly(self, x: torch.Tensor) -> None:
        if x.is_sparse:
            reductions.reduce_sparse(self._group.enter(), x.div_(self._group.comm.size), SUM)
        else:
            self._group.enter().reduce_rounding("allreduce", array(x), "mean")

    def state_dict(self) -> dict[str, Any]:
        """Return the residuals of all ranks, by parameter.

        The result is equal on all ranks, so that one rank can save it. Collective.

        Cost: as many elements as all ranks' gradients have together; with compression by node, as
            one gradient for each node.
        """
        return self._compressed.state_dict()

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue with the residuals from `state_dict`.

        On another number of ranks each rank starts with their mean.

        Raises: CheckpointError (residuals of parameters that the model does not have).
        """
        self._compressed.load_state_dict(saved)
        self._own_buckets = []  # so the next step takes `_start_all`


class GpuHook(Hook):
    """A hook for GPU tensors, whose reductions run on a stream of their own.

    They are queued by autograd's thread, so that they have one order with the program's other
    collectives on all ranks.
    """

    def __init__(
        self,
        group: ProcessGroupHpcai,
        compressed: ParameterReducers,
        plain: bool,
        model: Any,
        host_waits: bool,
    ):
        """As for `Hook`.

        Args:
            group: the twin of the model's.
            host_waits: whether the codec makes the host wait for the GPU, as no wire format does.
                Each reduction is then queued one bucket late, so that the GPU has work meanwhile.
        """
        super().__init__(group, compressed, plain, model, regroups=True)
        self._late_buckets = int(host_waits)
        self._kept_views: dict[tuple[Any, ...], dict[torch.Tensor, Array]] = {}
        group.queue.overlaps = True  # so buckets are submitted as they come
        self._program_group = model.process_group
        self._stream = other_groups.SharedStream(model.device)
        self._array = foreign.cupy_view
        self._queued: deque[tuple[Any, Callable[[], None], Future, Any]] = deque()

    def _start(self, bucket: Any) -> Future:
        if id(bucket.parameters()[0]) in self._seen:  # a backward pass has failed
            self._queued.clear()
        future = super()._start(bucket)
        has_step_ended = not self._seen
        while len(self._queued) > (0 if has_step_ended else self._late_buckets):
            ready, call, call_future, written = self._queued.popleft()
            with self._stream.after(ready):
                call()
            call_future.set_result(written)
        if has_step_ended:
            self._stream.join()
        return future

    def _views(self, x: torch.Tensor, parameters: list[torch.Tensor]) -> dict[torch.Tensor, Array]:
        """Return the views of the step before. They must not keep a rebuilt bucket's memory."""
        key = x.data_ptr(), x.dtype, *map(id, parameters)
        if key not in self._kept_views:
            self._kept_views[key] = views(foreign.unowned(self._array(x)), parameters)
        return self._kept_views[key]

    def _submit(self, call: Callable[..., None], written: Any, *arguments: Any) -> Future:
        future: Future = Future()
        ready = self._stream.mark()
        self._queued.append((ready, partial(call, written, *arguments), future, written))
        return future

    def _average_exactly(self, x: torch.Tensor) -> None:
        dist.all_reduce(x.div_(self._group.comm.size), group=self._program_group)

    def state_dict(self) -> dict[str, Any]:
        """As for `Hook`, on the GPU and the stream that have written the residuals."""
        with self._stream.after(self._stream.mark()):
            return super().state_dict()

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """As for `Hook`, on the GPU and the stream that will read the residuals."""
        with self._stream.after(self._stream.mark()):
            super().load_state_dict(saved)
