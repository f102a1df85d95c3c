"""A program with its own checkpoints in the queue of a real Slurm."""

import ast
import os
import re
import subprocess
from pathlib import Path

from tests.support.submit.slurm_cluster import wait_for
from tests.support.tied import tied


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
            assert not re.search(
                "hpcai: (error|the program ended with exit(?!.*; requeued))", log
            ), log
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


class FollowedProgram(QueuedProgram):
    """A job of `hpcai submit --follow`. Its log is what that command prints."""

    def __init__(self, slurm, python, words, folder, variables):
        self.slurm = slurm
        self.folder = folder
        self._log = folder / "followed.txt"
        with self._log.open("w") as output:
            self.follower = subprocess.Popen(
                tied([python, "-m", "hpcai.submit", "--follow", *words]),
                env=variables | slurm.environment,
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        slurm.others.append(self.follower)  # ends with the cluster

    @property
    def job(self):
        def number():
            has_ended = self.follower.poll() is not None
            match = re.search(r"^job (\d+)", self.log(), re.MULTILINE)
            assert match or not has_ended, self.log()
            return match and match[1]

        return wait_for(number, self.log)

    def exit_code(self):
        """Wait for the end of `hpcai submit --follow`."""
        wait_for(lambda: self.follower.poll() is not None, self.log, limit=300)
        return self.follower.returncode
