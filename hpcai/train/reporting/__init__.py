"""The outputs of a run, during it and at its end: metrics, progress, summary, timelines."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
