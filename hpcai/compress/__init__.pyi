# The names of this package. common/front.py imports each at its first use.

from hpcai.compress.cast import bf16 as bf16
from hpcai.compress.cast import fp16 as fp16
from hpcai.compress.codec import Codec as Codec
from hpcai.compress.codec import payload_bytes as payload_bytes
from hpcai.compress.dynamiq_codec import dynamiq as dynamiq
from hpcai.compress.quantize import fp8 as fp8
from hpcai.compress.quantize import int4 as int4
from hpcai.compress.quantize import int8 as int8
from hpcai.compress.random_k_codec import random_k as random_k
from hpcai.compress.sign_codec import sign as sign
from hpcai.compress.top_k_codec import top_k as top_k
