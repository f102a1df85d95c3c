"""Counts the calls of Python and C functions that hpcai's own code makes."""

import os
import sys

import hpcai

PACKAGE = os.path.dirname(hpcai.__file__) + os.sep


def warm_calls(function, *arguments, **named):
    """Return the calls within a function that has run before."""
    counts = []

    def note(frame, event, _):
        counts[-1] += event.endswith("call") and frame.f_code.co_filename.startswith(PACKAGE)

    before = sys.getprofile()
    for _ in range(4):
        counts.append(0)
        sys.setprofile(note)
        try:
            function(*arguments, **named)
        finally:
            sys.setprofile(before)
    return min(counts)
