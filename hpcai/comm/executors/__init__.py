"""Executors, which run schedules (algorithms/schedule.py).

native.py runs them over MPI without Python between the steps, python.py on any transport, and
gpu.py on GPU arrays.
"""
