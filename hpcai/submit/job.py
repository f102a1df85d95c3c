"""`python -m hpcai.submit.job` prints job.sh, the bash functions that batch scripts call.

A script gets them from the job's own Python, so it holds no path into an installation.
"""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.stdout.write(Path(__file__).with_suffix(".sh").read_text(encoding="utf-8"))
