"""Decoding, smaller models and forecasts."""
