"""A program with its own checkpoints in the queue of a real Slurm."""

import ast
import os
import re
from pathlib import Path

from tests.support.submit.slurm_cluster import wait_for


class QueuedProgram:
    def __init__(self, slurm, python, words, folder, variables):
        self.slurm = slurm
        said = slurm.run(python, "-m", "hpcai.submit", *words, env=variables, cwd=folder)
        assert said.returncode == 0, said.stderr
        self.job, path = re.match(r"job (\d+), log (.*)", said.stdout).groups()
        self._log = Path(path)

    def log(self):
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    def wait_for(self, words, times=1):
        def has_come():
            log = self.log()
            assert not re.search("hpcai: (error|the program ended with exit)", log), log
            return log.count(words) >= times

        wait_for(has_come, self.log, limit=200)

    def restart(self, times, truncates=False):
        """Wait for the requeue, cut the newest checkpoint as a kill would, and skip Slurm's hold."""
        self.wait_for("the newest checkpoint is", times)
        if truncates:
            newest = ast.literal_eval(re.findall("the newest checkpoint is (.*)", self.log())[-1])
            os.truncate(newest, os.path.getsize(newest) // 2)
        self.slurm.starts_again(self.job, times=times)

    def completes(self):
        """Return the log."""
        assert self.slurm.ends(self.job, limit=200) == "COMPLETED", self.log()
        return self.log()
