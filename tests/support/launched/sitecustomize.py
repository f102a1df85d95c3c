"""Makes the programs that tests launch print whole lines, and spend less time on garbage collection.

Python imports this file at its start; see `command.environment`.
"""

import atexit
import gc
import sys

gc.set_threshold(50_000)  # else imports are interrupted by collections that find nothing
atexit.register(gc.freeze)  # the last collections would take apart all modules of PyTorch

# Under PYTHONUNBUFFERED `print` writes each word by itself, and the ranks' lines would mix.
if getattr(sys.stdout, "write_through", False):
    sys.stdout.reconfigure(write_through=False, line_buffering=True)
