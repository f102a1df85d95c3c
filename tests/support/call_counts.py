"""Counts the calls of Python and C functions that hpcai's own code makes."""

import os
import sys
import traceback

import hpcai

PACKAGE = os.path.dirname(hpcai.__file__) + os.sep


def _is_polling(frame):
    """A rank calls `progress` for as long as it waits, which depends on the machine's load."""
    return any(each.f_code.co_name == "progress" for each, _ in traceback.walk_stack(frame))


def warm_calls(function, *arguments, **named):
    """Return the calls within a function that has run before, without those of its waits."""
    counts = []

    def note(frame, event, _):
        is_ours = event.endswith("call") and frame.f_code.co_filename.startswith(PACKAGE)
        counts[-1] += is_ours and not _is_polling(frame)

    before = sys.getprofile()
    for _ in range(4):
        counts.append(0)
        sys.setprofile(note)
        try:
            function(*arguments, **named)
        finally:
            sys.setprofile(before)
    return min(counts)
