"""The folder that own_workers.py puts on PYTHONPATH, for the Pythons that a rank starts.

These may be of any version and may lack hpcai, so its files import only the standard library.
"""
