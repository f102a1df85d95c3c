"""Strategies that wrap another strategy and add one feature, such as compression or pruning."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
