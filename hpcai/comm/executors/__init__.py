"""Executors run schedules (algorithms/schedule.py): native.py over MPI without Python between the
steps, python.py anywhere.
"""
