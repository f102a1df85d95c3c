"""Batch prediction for whole data sets on all ranks.

Every row is written exactly once, also after failures and restarts.
"""
