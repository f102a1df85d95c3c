"""Codecs: fewer bytes for one array on one rank. A codec knows nothing of other ranks.

A new value of --compress is a file here, and a row in reduce/reducers/codec_table.py.
"""
