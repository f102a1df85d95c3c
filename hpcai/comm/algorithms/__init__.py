"""Collectives over messages. Each algorithm is a short loop that joins a schedule, a fold and a transport."""
