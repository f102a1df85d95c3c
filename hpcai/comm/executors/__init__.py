"""The dispatch of calls, the choice of their schedules, and the executors that run those."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
