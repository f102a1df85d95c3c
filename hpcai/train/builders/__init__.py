"""Builds the model, optimizer, mesh and strategy that the options name."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
