"""Algorithms: pure functions from a layout, a rank and a call to a schedule.

table.py has the way in, `build`.
"""
