"""Messages over TLS 1.3, which replace MPI's messages in a job that encrypts (see
launch/identity.py).

route.py        the processes of a communicator, and its requests; MpiTransport sends through a route if it has one
network.py      a process's listener and connections, and the thread that moves them while the program computes
connections.py  one connection: its handshake, and the messages on it
matching.py     pairs messages with receives
"""
