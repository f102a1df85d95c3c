"""Batch normalization with the statistics of all ranks."""

from __future__ import annotations

from functools import partial

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from hpcai.torch.backend.batch_norm import normalize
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
        return normalize(self, x, partial(allreduce, op=Sum))
