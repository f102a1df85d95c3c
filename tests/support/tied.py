"""`python tied.py COMMAND`: becomes a command that gets SIGTERM when its parent ends.

Popen's `preexec_fn` would fork pytest's whole process, which is slow and can hang among threads.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1


def end_with_parent(how=signal.SIGTERM):
    """Make this process receive a signal when its parent ends."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, how)


def tied(command):
    """Return a command that ends with this process. On SIGTERM a launcher ends its ranks too."""
    return [sys.executable, "-IS", __file__, *map(str, command)]


if __name__ == "__main__":
    # Python or nohup ignores these, and a shell cannot trap what it finds ignored.
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    end_with_parent()
    os.execvp(sys.argv[1], sys.argv[1:])
