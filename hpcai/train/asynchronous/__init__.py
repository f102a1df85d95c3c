"""Training with strategies whose ranks do not step together."""
