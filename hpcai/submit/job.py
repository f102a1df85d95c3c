"""`python -m hpcai.submit.job` prints job.sh and its parts: the functions that batch scripts call.

A script gets them from the job's own Python, so it holds no path into an installation.
"""

import sys
from pathlib import Path

FILES = ("schedulers.sh", "relay.sh", "job.sh")


def functions() -> str:
    """Return the text that a batch script evaluates.

    The parts are joined here, since text that bash evaluates has no directory to source them from.
    """
    return "".join(Path(__file__).with_name(name).read_text(encoding="utf-8") for name in FILES)


if __name__ == "__main__":
    sys.stdout.write(functions())
