"""What reduce/test_counting.py shares with other tests."""


class Clock:
    """Seconds that pass where a test says so."""

    now = 0.0

    def __call__(self):
        return self.now

    def passes(self, seconds, x):
        self.now += seconds
        return x
