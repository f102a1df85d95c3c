"""The persistent state of a replica: writing it to checkpoints, reading it back, and moving it to
another set of ranks.
"""
