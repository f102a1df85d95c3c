"""Tools for a trained model. Training and communication need none of them.

Users write `hpcai.registry` and `python -m hpcai.serve`, without "tools": modules such as
hpcai/registry.py offer the packages here at these public paths.
"""
