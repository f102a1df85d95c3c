"""Collectives on GPU arrays: peer access, CUDA-aware MPI, NCCL and staging through pinned host
memory.
"""
