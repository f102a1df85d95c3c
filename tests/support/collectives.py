"""Calls in place as expressions, so that a test of that path can assert on one line."""

from hpcai.comm.calls.in_place import IN_PLACE


def in_place(call, x, *arguments, **options):
    """Return `x` after the call in place; for a number or an array of JAX, the call's result."""
    result = call(x, *arguments, **options)
    return x if result is IN_PLACE else result
