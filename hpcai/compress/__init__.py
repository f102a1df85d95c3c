"""Codecs: fewer bytes for one array on one rank. A codec knows nothing of other ranks.

A new codec is a file here, and a row in reduce/reducers/codec_table.py that makes it a value of --compress.
"""
