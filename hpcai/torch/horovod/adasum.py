"""Adasum: it sums orthogonal gradients, averages parallel gradients, and interpolates between these cases.

Two vectors a and b become (1 - a.b / 2a.a) a + (1 - a.b / 2b.b) b; more are combined in pairs, and these again. Source: Maleki et
al., "Scaling distributed training with adaptive summation", MLSys 2021, arXiv:2006.02924.
"""

from __future__ import annotations

import torch

from hpcai.comm.communicator import Communicator
from hpcai.torch.tensors import array, contiguous


def adasum(comm: Communicator, x: torch.Tensor) -> None:
    """Replace `x` by the Adasum of all ranks' tensors. Cost: memory for the tensors of all ranks."""
    rows = x.new_empty((comm.size, x.numel()))
    rows[comm.rank] = contiguous(x).reshape(-1)
    comm.allgather(array(rows))
    vectors = list(rows)
    while len(vectors) > 1:
        vectors = [_adasum_pair(a, b) for a, b in zip(vectors[::2], vectors[1::2], strict=False)] + vectors[len(vectors) & ~1 :]
    x.detach().copy_(vectors[0].view(x.shape))


def _adasum_pair(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    a, b = a.double(), b.double()
    dot = a @ b
    return _adasum_coefficient(dot, a) * a + _adasum_coefficient(dot, b) * b


def _adasum_coefficient(dot: torch.Tensor, a: torch.Tensor) -> torch.Tensor:
    """Return the coefficient of `a` in the sum; 1 if `a` is zero."""
    return 1 - dot / (2 * (a @ a)).clamp(min=torch.finfo(a.dtype).tiny)
