"""The calls of a communicator: each checks its arguments, and hands a record to the dispatch."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
