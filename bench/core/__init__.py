"""Collectives, compression and kernels."""
