"""Saving and resuming a run, and the lock on the run's folder."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
