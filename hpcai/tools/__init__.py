"""Tools for a trained model. Training and communication need none of them.

Users write `hpcai.registry` and `python -m hpcai.serve`, without "tools": released.py maps these
public paths to the packages here.
"""
