"""Collectives on GPU arrays: peer access, CUDA-aware MPI, NCCL and staging in pinned memory."""
