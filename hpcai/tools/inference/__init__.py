"""Models restored from checkpoints, ready to compute: scores and text generation."""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
