"""The calls of a communicator: each checks its arguments, and hands a record to the dispatch."""
