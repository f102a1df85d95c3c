"""Checkpoints: their format, their shards, and the stores that keep them.

This package knows no options or trainer.

writer.py writes every checkpoint, and finding.py searches for the newest. format.py reads in one
process, and assembly.py on many ranks. train/checkpoints/ decides when to save and what to resume.
"""
