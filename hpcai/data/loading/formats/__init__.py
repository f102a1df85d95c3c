"""The file formats that the loader reads.

A new format is a subclass of FileFormat and a row of `table.FORMATS`.
"""
