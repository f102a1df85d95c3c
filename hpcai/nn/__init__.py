"""Layers, losses and models, with forward and backward passes on one rank's batch.

This package does not communicate.

A new built-in model is a function in models.py, or a file of its own, and a row in table.py.
"""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
