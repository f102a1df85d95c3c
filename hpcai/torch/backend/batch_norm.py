"""Batch normalization with the statistics of all ranks, for CPU tensors.

It serves Horovod's SyncBatchNorm, and PyTorch's, which has kernels only for GPUs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from hpcai.common import patches

Sum = Callable[[torch.Tensor], torch.Tensor]
"""Returns a tensor's sum over the ranks, and is differentiable."""


def normalize(layer: Any, x: torch.Tensor, sum_over_ranks: Sum) -> torch.Tensor:
    """Apply a batch norm to `x`, (n, channels, ...). Collective; n may differ between ranks.

    16-bit inputs are normalized in f32, and rounded once.
    """
    if x.shape[1] != layer.num_features and (layer.affine or layer.running_mean is not None):
        raise ValueError(
            f"SyncBatchNorm expected {layer.num_features} channels, got shape {tuple(x.shape)}"
        )
    values = x.to(torch.promote_types(x.dtype, torch.float32))
    axes = [0, *range(2, x.dim())]
    by_channel = [1, -1] + [1] * (x.dim() - 2)

    # The last element counts the terms. Sums travel in f64, so that the count stays exact.
    local_sums = values.sum(axes).double()
    local_count = local_sums.new_tensor([x.numel() // x.shape[1]])
    sums = sum_over_ranks(torch.cat([local_sums, local_count]))
    count = sums[-1].detach()
    mean = (sums[:-1] / count).to(values.dtype)
    centered = values - mean.view(by_channel)
    variance = (sum_over_ranks(centered.square().sum(axes).double()) / count).to(values.dtype)
    if layer.training and layer.track_running_stats and layer.running_mean is not None:
        _update_running_statistics(layer, mean, variance, count)

    scale = torch.rsqrt(variance + layer.eps)
    if layer.weight is not None:
        scale = scale * layer.weight
    y = centered * scale.view(by_channel)
    if layer.bias is not None:
        y += layer.bias.view(by_channel)
    return y.to(x.dtype)


@torch.no_grad()
def _update_running_statistics(
    layer: Any, mean: torch.Tensor, variance: torch.Tensor, count: torch.Tensor
) -> None:
    """Move the running statistics towards this batch's, unless no rank has a sample."""
    layer.num_batches_tracked += 1
    weight = 1 / layer.num_batches_tracked.item() if layer.momentum is None else layer.momentum
    unbiased_variance = variance * count / (count - 1).clamp(min=1)
    for running, latest in ((layer.running_mean, mean), (layer.running_var, unbiased_variance)):
        moved = running.to(latest.dtype).lerp(latest, weight)
        running.copy_(torch.where(count > 0, moved, running))


class _SumOverGroup(torch.autograd.Function):
    """The sum over a process group. Its gradient is the sum of the ranks' gradients."""

    @staticmethod
    def forward(ctx: Any, group: Any, x: torch.Tensor) -> torch.Tensor:
        ctx.group = group
        total = x.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total, group=group)
        return total

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return None, _SumOverGroup.apply(ctx.group, gradient)


def install() -> None:
    """Let torch.nn.SyncBatchNorm train on CPU tensors, over any backend, and within DDP."""
    patches.apply(
        "SyncBatchNorm",
        forward=_also_on_cpus,
        # This method only refuses the layer on CPUs.
        _passing_sync_batchnorm_handle=lambda _: lambda model, module: None,
    )


def _also_on_cpus(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def forward(layer: Any, input: torch.Tensor) -> Any:
        if not (input.is_cpu and layer.training and dist.is_initialized()):
            return original(layer, input)
        layer._check_input_dim(input)
        layer._check_non_zero_input_channels(input)
        return normalize(layer, input, functools.partial(_SumOverGroup.apply, layer.process_group))

    return forward
