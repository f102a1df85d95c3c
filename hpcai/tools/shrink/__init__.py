"""Makes a checkpoint's model smaller: pruning, distillation and quantization."""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
