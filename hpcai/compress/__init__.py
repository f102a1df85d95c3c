"""Codecs: fewer bytes for one array on one rank. A codec knows nothing of other ranks.

A new value of --compress is a file here, and a row in reduce/reducers/codec_table.py.
"""

from hpcai.core import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
