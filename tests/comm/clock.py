"""A stand-in for the module `time`."""


class Clock:
    """A clock that only `sleep` advances."""

    def __init__(self):
        self.naps = []

    def sleep(self, seconds):
        self.naps.append(seconds)

    def monotonic(self):
        return 1000.0 + sum(self.naps)
