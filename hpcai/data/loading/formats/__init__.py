"""The file formats that the loader reads.

A new format is a subclass of Format and a row of `table.FORMATS`.
"""
