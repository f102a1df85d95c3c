"""Batch normalization with the statistics of all ranks."""

from __future__ import annotations

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from hpcai.torch.horovod.calls import Sum
from hpcai.torch.horovod.gradients import allreduce


class SyncBatchNorm(_BatchNorm):
    """Like torch.nn.BatchNorm1d, 2d and 3d, but training uses the statistics of all ranks."""

    def _check_input_dim(self, x: torch.Tensor) -> None:
        if x.dim() < 2:
            raise ValueError(
                f"SyncBatchNorm expected samples and channels, got shape {tuple(x.shape)}"
            )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Normalize `x`, (n, channels, ...). Collective in training; n may differ between ranks."""
        self._check_input_dim(x)
        if not (self.training or self.running_mean is None):
            return super().forward(x)
        axes = [0, *range(2, x.dim())]
        shape = [1, -1] + [1] * (x.dim() - 2)
        # One all-reduce gives each channel's sum, and in the last element their number of terms.
        local_count = x.new_tensor([x.numel() / x.shape[1]])
        sums = allreduce(torch.cat([x.sum(axes), local_count]), op=Sum)
        count = sums[-1].detach()
        mean = sums[:-1] / count
        centered = x - mean.view(shape)
        variance = allreduce((centered**2).sum(axes), op=Sum) / count
        if self.training and self.running_mean is not None:
            unbiased_variance = variance.detach() * count / (count - 1).clamp(min=1)
            self._update_running_statistics(mean.detach(), unbiased_variance)
        y = centered * torch.rsqrt(variance + self.eps).view(shape)
        if not self.affine:
            return y
        return y * self.weight.view(shape) + self.bias.view(shape)

    def _update_running_statistics(self, mean: torch.Tensor, variance: torch.Tensor) -> None:
        """Move the running statistics towards this batch's statistics."""
        self.num_batches_tracked += 1
        weight = 1 / self.num_batches_tracked.item() if self.momentum is None else self.momentum
        self.running_mean.lerp_(mean, weight)
        self.running_var.lerp_(variance, weight)
