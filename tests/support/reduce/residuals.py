"""What reduce/test_residuals.py shares with other tests."""


def listed(spans):
    return [(start, values.tolist(), divisor) for start, values, divisor in spans]
