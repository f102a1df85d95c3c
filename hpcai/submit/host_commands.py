"""Runs the commands of the scheduler and of the site. A command's failure does not raise."""

from __future__ import annotations

import os
import re
import subprocess

from hpcai.submit import allocation


def query(*command: str) -> tuple[str, str]:
    """Return a command's stdout and stderr; both are empty if it is not installed.

    --follow must outlast a server that hangs or restarts, and a probe must not stop the job.
    """
    try:
        process = subprocess.run(
            command,
            input="",  # so that it cannot read the job's stdin, or wait for it
            env=os.environ | {"SLURM_BITSTR_LEN": "0"},  # else Slurm cuts long lists of tasks
            capture_output=True,
            errors="surrogateescape",
            timeout=60,
        )
    except subprocess.TimeoutExpired:
        # The text on stderr tells a failed query from a job that the scheduler has forgotten.
        return "", "timed out"
    except OSError:
        return "", ""
    return process.stdout, process.stderr


def submit(*command: str, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
    """Run sbatch or qsub. Inside a job, that job's variables must not reach the new one."""
    return subprocess.run(
        command,
        input=stdin,
        env=allocation.variables_for_new_job(),
        capture_output=True,
        encoding="utf-8",
        errors="replace",
    )


def error_text(stderr: str) -> str:
    """Join the lines of sbatch or qsub without their prefixes, since an error has one line."""
    prefix = r"^(sbatch: |qsub: )?(error: )?"
    lines = [re.sub(prefix, "", line).strip() for line in stderr.splitlines()]
    return "; ".join(filter(None, lines)) or "without saying why"
