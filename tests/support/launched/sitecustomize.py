"""Spares the programs that tests launch two costs of garbage collection: a quarter of their time.

Python imports this file at its start; see `command.environment`.
"""

import atexit
import gc

gc.set_threshold(50_000)  # else imports are interrupted by collections that find nothing
atexit.register(gc.freeze)  # the last collections would take apart all modules of PyTorch
