"""Builds the model, optimizer, mesh and strategy that the options name."""
