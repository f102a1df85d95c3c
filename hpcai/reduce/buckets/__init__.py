"""Buckets of a flat gradient, step after step: their reducers, residuals and cost."""
