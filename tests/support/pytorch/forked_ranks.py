"""Launches `hpcai torch` on ranks that are forks of fork_server.py."""

import contextlib
import subprocess
import sys

from tests.support import command, owned
from tests.support.pytorch import fork_server
from tests.support.tied import tied

VARIABLES = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


@contextlib.contextmanager
def serving(*modules):
    """Yield the socket of a server that has imported these modules."""
    path = owned.folder("forks") / "socket"
    line = [sys.executable, "-P", fork_server.__file__, "serve", path, *modules]
    variables = command.environment(**VARIABLES)
    with subprocess.Popen(tied(line), stdout=subprocess.PIPE, env=variables) as server:
        try:
            assert server.stdout.readline() == b"ready\n"
            yield path
        finally:
            command.end(server)


def start(socket, ranks, program, folder, *options, **variables):
    """Run the program in a directory, and return the exit code, stdout and stderr."""
    folder.mkdir(exist_ok=True)
    stand_in = ("-IS", fork_server.__file__, "rank", socket)
    with contextlib.chdir(folder):
        return command.run(ranks, *options, *program, program=stand_in, **VARIABLES, **variables)
