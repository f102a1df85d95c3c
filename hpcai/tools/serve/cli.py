"""`hpcai serve`: answer requests over HTTP from a checkpoint, on all ranks.

mpirun -n 2 hpcai serve runs/shakespeare --mesh tp=2 --port 8000
mpirun -n 2 hpcai serve --registry models --model shakespeare@production --public-key key.pub
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any

from hpcai.comm import Communicator, run_main
from hpcai.errors import UsageError
from hpcai.tools.serve import settings


def main(arguments: Sequence[str] | None = None, comm: Any = None) -> int:
    """Run the command on `comm`, which is as for `fit`, and return the exit code."""
    return run_main(
        "hpcai.serve", arguments, _serve, lambda _: settings.parser().print_help(), comm=comm
    )


def _serve(comm: Communicator, arguments: Sequence[str]) -> None:
    """Parse the options, check the needed packages, and serve. Collective."""
    options = comm.on_root(lambda: settings.read(arguments))
    needed = ("fastapi", "uvicorn", "prometheus_client")
    missing = [name for name in needed if find_spec(name) is None]
    if missing:
        raise UsageError(f"the server needs {', '.join(missing)}: pip install {' '.join(missing)}")
    from hpcai.tools.serve import loading, server

    if options.registry:
        find_newest, load_version = loading.registry_source(options, comm.rank)
        server.serve(comm, options, find_newest, load_version, loading.REGISTRY_POLL_S)
    else:
        load = partial(loading.load, name=options.name, **options.speed)
        server.serve(comm, options, partial(loading.newest, options.checkpoint), load)
