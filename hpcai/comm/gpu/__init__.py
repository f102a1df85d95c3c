"""Collectives on GPU arrays: peer access, CUDA-aware MPI, NCCL and staging in pinned memory."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
