"""A folder of models with names, versions, stages and a history. It needs no server."""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
