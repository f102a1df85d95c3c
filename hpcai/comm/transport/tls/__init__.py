"""Messages over TLS 1.3, which replace MPI's in a job that encrypts (see launch/identity.py).

route.py        the processes of a communicator, and the requests that MpiTransport makes
network.py      a process's listener and connections, and the thread that keeps them moving
connections.py  one connection: its handshake, and the messages on it
matching.py     pairs messages with receives
"""
