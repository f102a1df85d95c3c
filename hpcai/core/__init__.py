"""Helpers that every package may use: flat buffers, array libraries, files, output, environment variables and text."""
