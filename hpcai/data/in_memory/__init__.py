"""Samples that are read at once: arrays, npz, IDX and sparse rows."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
