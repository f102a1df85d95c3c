"""Codecs: fewer bytes for one array on one rank. A codec knows nothing of other ranks.

The strings "bf16", "fp16", "fp8", "int8", "int4" and "sign" do not select the functions of this
package for an all-reduce, but wire formats (ops/wire.py), which run inside it. The results differ:
1e5 survives "fp16", which scales each block, and overflows in `fp16()`.

A new codec is a file here, and a row in reduce/reducers/codec_table.py.
"""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
