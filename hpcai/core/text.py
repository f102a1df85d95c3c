"""Helpers that put counts, durations, names and errors into the text of messages."""
