"""Checkpoints: their format, their shards, and the stores that keep them. This package knows no ranks, options or trainer."""
