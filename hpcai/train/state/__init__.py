"""The persistent state of a replica: saving it, restoring it, and moving it to other ranks."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
