"""FSDP2's all-gathers as asynchronous calls, and their prefetch in a forward pass.

In a backward pass FSDP2 prefetches by itself. In a forward pass the next block is not known, and
the program might still change its weights. So a prefetch is learned in three passes:

1. Block B is gathered after block A.
2. It is so again, and no rank's shard of B has changed between the two.
3. From now on A starts B's gather. If another block comes instead, that gather is dropped.

Only the gathers of one process group decide, so all of its ranks prefetch alike.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
import xxhash
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultAllGather

from hpcai.errors import UsageError
from hpcai.torch.backend.queued_calls import is_in_backward
from hpcai.torch.backend.tensors import array, contiguous


class BlockGather(DefaultAllGather):
    """The all-gather of one block.

    Attributes:
        group: of a gather between nodes, if one was made for the block's present call.
        successors: the block that came next, by whether gradients were on and the module trained.
        may_prefetch: False if the program changes the weights within a forward pass, or might.
    """

    def __init__(self, block: Any):
        self.block = block
        self.group: Any = None
        self.successors: dict[tuple[bool, bool], Successor] = {}
        self.may_prefetch = all(type(shard) is torch.Tensor for shard in self._shards())

    def __call__(
        self, output_tensor: Any, input_tensor: Any, group: Any, async_op: bool = False
    ) -> Any:
        """Start the gather. FSDP2 waits for the handle before it uses the weights."""
        if group.queue.overlaps:
            self.group = group
            async_op = True
        return super().__call__(output_tensor, input_tensor, group, async_op)

    def prefetch(self) -> Any:
        """Start the block's gather, and return FSDP2's record of it."""
        self.block.modules[0].unshard(async_op=True)
        result = self.block._all_gather_result
        checked = PrefetchWork(result.all_gather_work, self)
        self.block._all_gather_result = result._replace(all_gather_work=checked)
        return self.block._all_gather_result

    def digest(self) -> int:
        """Return a hash of this rank's shard. Versions would miss a change through `.data`."""
        hashed = xxhash.xxh3_64()
        for shard in self._shards():
            hashed.update(array(contiguous(shard)).view(np.uint8).data)
        return hashed.intdigest()

    def _shards(self) -> list[torch.Tensor]:
        return [parameter.sharded_param._local_tensor for parameter in self.block.fsdp_params]


class PrefetchWork(torch.distributed.Work):
    """The handle of a prefetch. work: that of the gather itself."""

    def __init__(self, work: Any, gather: BlockGather):
        super().__init__()
        self.work = work
        self._gather = gather
        self._digest = gather.digest()

    def wait(self, timeout: Any = None) -> bool:
        """Wait for the weights. Raises: UsageError if they are stale."""
        is_stale = self._gather.digest() != self._digest
        self.work.wait(timeout)
        if is_stale:
            raise UsageError(
                f"the program has changed the weights of {self._gather.block._module_fqn!r} within "
                "a forward pass, after hpcai had prefetched them; change them before the pass, or "
                "set HPCAI_FSDP_OVERLAP=0"
            )
        return True


@dataclass
class Successor:
    """The block that followed another. is_proven: whether it has passed step 2 above."""

    gather: BlockGather | None = None
    is_proven: bool = False


@dataclass
class Expectation:
    """What a block's call has prepared for its successor.

    Attributes:
        digest: of the successor's shard at that time, in step 2.
        prefetch: FSDP2's record of the gather, if it was started.
    """

    successor: Successor
    digest: int | None = None
    prefetch: Any = None

    def is_prefetching(self) -> bool:
        """Return whether the gather was started, and FSDP2 has not used it yet."""
        gather = self.successor.gather
        if gather is None or self.prefetch is None:
            return False
        return gather.block._all_gather_result is self.prefetch

    def correct(self, actual: BlockGather | None) -> None:
        """Learn that another block came next, or none. Drop the gather, which would go stale."""
        if self.is_prefetching():
            assert self.successor.gather is not None
            self.successor.gather.block._all_gather_result = None
            self.prefetch.all_gather_work.work.wait()
        self.successor.gather = actual
        self.successor.is_proven = False


class Prefetcher:
    """Follows the forward passes of one model. It is made within the first."""

    def __init__(self) -> None:
        self._is_in_pass = True
        self._sees_passes = False  # not those of `register_fsdp_forward_method`, which skip hooks
        self._has_gradients = torch.is_grad_enabled()  # of the pass; recomputed blocks may differ
        self._expected: dict[Any, Expectation] = {}  # by process group

    def follow(self, gather: BlockGather) -> None:
        """Add hooks before and after the one in which FSDP2 gathers the block."""
        for module in gather.block.modules:
            module.register_forward_pre_hook(_hook(partial(self._arrive, gather)), prepend=True)
            module.register_forward_pre_hook(_hook(partial(self._look_ahead, gather)))

    def follow_root(self, root: torch.nn.Module) -> None:
        """Add hooks around the whole pass. Call it after `follow`."""
        root.register_forward_pre_hook(_hook(self._begin_pass), prepend=True)
        root.register_forward_hook(_hook(self._end_pass), always_call=True)

    def _begin_pass(self) -> None:
        self._end_pass()  # Ctrl-C skips that hook
        self._is_in_pass = self._sees_passes = True
        self._has_gradients = torch.is_grad_enabled()

    def _end_pass(self) -> None:
        self._is_in_pass = False
        while self._expected:
            _, expectation = self._expected.popitem()
            expectation.correct(None)

    def _arrive(self, gather: BlockGather) -> None:
        """Forget the block's last gather, unless that is the prefetch for this call."""
        expectation = self._expected.get(gather.group)
        is_expected = expectation is not None and expectation.successor.gather is gather
        if expectation is None or not is_expected or not expectation.is_prefetching():
            gather.group = None

    def _look_ahead(self, gather: BlockGather) -> None:
        """Learn from a block that FSDP2 has just gathered, and prepare for the next."""
        if not self._is_in_pass or gather.group is None:
            return
        self._learn(gather)
        mode = (self._has_gradients, gather.block.modules[0].training)
        successor = gather.successors.setdefault(mode, Successor())
        expectation = self._expected[gather.group] = Expectation(successor)
        following = successor.gather
        if following is None or not following.may_prefetch or not self._sees_passes:
            return
        if following.block.is_sharded and following.block._all_gather_result is None:
            if successor.is_proven:
                expectation.prefetch = following.prefetch()
            else:
                expectation.digest = following.digest()

    def _learn(self, gather: BlockGather) -> None:
        """Compare this block with the expected one. Collective in step 2."""
        expectation = self._expected.pop(gather.group, None)
        if expectation is None:
            return
        successor = expectation.successor
        if successor.gather is not gather:
            expectation.correct(gather)
        elif expectation.digest is not None:
            is_unchanged = np.array([gather.digest() == expectation.digest], np.int32)
            gather.group.queue.run(gather.group.comm.allreduce, is_unchanged, "min")
            successor.is_proven = gather.may_prefetch = bool(is_unchanged[0])


def _hook(action: Callable[[], None]) -> Callable[..., None]:
    """Return a module's hook that torch.compile leaves alone, and that recomputation skips."""

    def hook(*_: Any) -> None:
        if not is_in_backward():
            action()

    return torch.compiler.disable(hook)
