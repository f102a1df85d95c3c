"""Checkpoints: their format, their shards, and the stores that keep them. This package knows no ranks, options or trainer.

retention.py commits a run's checkpoints and deletes old ones. train/checkpoints/ decides when to save and what to resume.
"""
