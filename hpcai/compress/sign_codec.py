"""One bit per element: its sign. The scale is the mean magnitude of each block of 256 elements.

Sources: Seide et al., Interspeech 2014, doi:10.21437/Interspeech.2014-274; Karimireddy et al.,
    arXiv:1901.09847, who show that it needs error feedback to converge.
"""

from __future__ import annotations

from hpcai.compress.blockwise import blockwise
from hpcai.compress.codec import Codec


def sign() -> Codec:
    """Keep only the signs, scaled by a block's mean magnitude.

    Payload: 36 bytes a block of 256 elements.
    """
    return blockwise("sign", stochastic=False, seed=0)
