"""Tests of hpcai/run/queue. As `queue`, this folder would hide Python's module from scripts."""
