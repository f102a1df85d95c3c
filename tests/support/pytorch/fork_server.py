"""Starts ranks of `hpcai torch` without importing a framework each time, which takes ten seconds.

    fork_server.py serve SOCKET MODULE ...     imports the modules, and forks a rank on each request
    fork_server.py rank SOCKET ARGUMENT ...    what mpirun starts in place of `hpcai torch`

The fork takes over the variables, the directory and the descriptors of the process that mpirun has
started, and that process ends with the fork's exit code. hpcai and MPI start only in the fork.
"""

import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys

MAX_REQUEST_BYTES = 1 << 17


def stand_in_for_rank(path, arguments):
    descriptors = [0, 1, 2]
    if "PMI_FD" in os.environ:  # MPICH's connection to its launcher
        descriptors.append(int(os.environ["PMI_FD"]))
    request = json.dumps([os.getcwd(), dict(os.environ), arguments])
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(path)
        socket.send_fds(connection, [request.encode()], descriptors)
        sys.exit(int(connection.recv(16)))


def wait_for_request(path):
    """Return a connection, each time in a new child of the server."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        print("ready", flush=True)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # so that no zombies stay
        while True:
            connection, _ = listener.accept()
            if not os.fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()


def report_exit(pid, connection):
    """Pass on a rank's exit code. Kill the rank if mpirun has killed its stand-in."""
    try:
        ready, _, _ = select.select([os.pidfd_open(pid), connection], [], [])
        if connection in ready:
            os.killpg(pid, signal.SIGKILL)
        _, status = os.waitpid(pid, 0)
        connection.send(str(os.waitstatus_to_exitcode(status)).encode())
    finally:
        os._exit(0)


def become_rank(request, descriptors):
    directory, variables, arguments = json.loads(request)
    os.setpgid(0, 0)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(variables)
    for number in range(3):
        os.dup2(descriptors[number], number)
    if "PMI_FD" in variables:
        os.environ["PMI_FD"] = str(descriptors[3])
    sys.argv[1:] = arguments
    runpy.run_module("hpcai.torch", run_name="__main__", alter_sys=True)


def serve(path, modules):
    for name in modules:
        importlib.import_module(name)
    assert "mpi4py.MPI" not in sys.modules
    gc.freeze()
    connection = wait_for_request(path)
    request, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 4)
    if pid := os.fork():
        report_exit(pid, connection)
    connection.close()
    become_rank(request, descriptors)


if __name__ == "__main__":
    role, path, *words = sys.argv[1:]
    {"serve": serve, "rank": stand_in_for_rank}[role](path, words)
