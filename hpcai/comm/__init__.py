"""Bytes between ranks: a communicator on a transport, collectives as schedule + fold + transport."""
