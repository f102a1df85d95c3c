"""The dispatch of calls, the choice of their schedules, and the executors that run those."""
