"""Saving and resuming a run, and the lock on the run's folder."""
