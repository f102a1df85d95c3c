"""Codecs: fewer bytes for one array on one rank. A codec knows nothing of other ranks.

`bf16()`, `fp16()`, `fp8()`, `int8()`, `int4()` and `sign()` run the kernels of the wire formats
with these names (ops/wire.py). They pad an array to whole blocks of 256 elements. A block with a
NaN or a magnitude of 2^127 or more decodes to NaN, and keeps its residual.

A new codec is a file here, and a row in reduce/reducers/codec_table.py.
"""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
