"""Samples that are read at once: arrays, npz, IDX and sparse rows."""
