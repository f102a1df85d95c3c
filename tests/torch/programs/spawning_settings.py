"""A module beside spawning.py, with state that its parent and its workers change."""

CALLS = []
