"""Transports move bytes between ranks: MPI, shared memory, a TCP ring and threads."""
