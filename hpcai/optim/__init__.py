"""Optimizers, schedules and clipping on flat arrays. This package knows no ranks."""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
