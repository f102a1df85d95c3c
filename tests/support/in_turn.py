"""Runs long checks one after the other, also after a failure, and prints a verdict for each.

    python -m tests.support.in_turn LOG_FOLDER TARGET ...

It needs only the standard library, since its first target may be the one that installs the rest.
"""

import re
import subprocess
import sys
import time
from pathlib import Path


def run(commands: dict[str, str], logs: Path) -> int:
    """Run each shell command into a log of its name. Return 1 if one has failed, and else 0."""
    logs.mkdir(parents=True, exist_ok=True)
    failed = []
    for name, command in commands.items():
        path = logs / (re.sub(r"[^\w.]+", "-", name) + ".log")
        print(f"{name:50}", end=" ", flush=True)
        began = time.monotonic()
        with path.open("w") as log:
            print(command, file=log, flush=True)
            code = subprocess.call(
                command, shell=True, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        verdict = f"FAILED, see {path}" if code else "passed"
        print(f"{time.monotonic() - began:5.0f} s  {verdict}", flush=True)
        if code:
            failed.append(name)
    print(f"{len(commands) - len(failed)} of {len(commands)} passed")
    return 1 if failed else 0


if __name__ == "__main__":
    folder, *targets = sys.argv[1:]
    sys.exit(run({target: f"make {target}" for target in targets}, Path(folder)))
