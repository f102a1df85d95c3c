"""The settings that depend on the device, the data or a checkpoint.

resolve.py gives the order; each decision returns the values that it chooses.
"""
