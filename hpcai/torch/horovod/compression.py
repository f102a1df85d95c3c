"""Horovod's compressors, which convert a tensor before and after the sum to send fewer bits."""

from __future__ import annotations

from typing import Any

import torch


class NoneCompressor:
    """Leaves tensors unchanged."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        """Return the tensor to sum, and the context for `decompress`."""
        return tensor, None

    @staticmethod
    def decompress(tensor: torch.Tensor, ctx: Any) -> torch.Tensor:
        """Return the sum in the form of the original tensor."""
        return tensor


class FP16Compressor(NoneCompressor):
    """Sends half precision; sums are computed in single precision."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        """Return the tensor as float16, and its original dtype."""
        if tensor.is_complex():
            return torch.view_as_real(tensor.resolve_conj()).half(), tensor.dtype
        return (tensor.half() if tensor.is_floating_point() else tensor), tensor.dtype

    @staticmethod
    def decompress(tensor: torch.Tensor, ctx: Any) -> torch.Tensor:
        """Return the sum in the original dtype."""
        return torch.view_as_complex(tensor.to(ctx.to_real())) if ctx.is_complex else tensor.to(ctx)


class Compression:
    """The compressors for `allreduce` and `DistributedOptimizer`.

    The optimizer also takes codec names, such as "int8".
    """

    none = NoneCompressor
    fp16 = FP16Compressor
