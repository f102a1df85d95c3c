"""A clock that moves only when a test or a sleep moves it."""


class Clock:
    """Stands in for the module `time` in the given modules."""

    def __init__(self, monkeypatch, *modules):
        self.now = 100.0
        self.naps = []
        for module in modules:
            monkeypatch.setattr(module, "time", self)

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.naps.append(seconds)
        self.now += seconds
