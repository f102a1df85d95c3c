"""What compress/test_codecs.py shares with other tests."""

from hpcai.compress import cast, dynamiq, quantize, random_k, sign, top_k

CODECS = {
    "bf16": cast.bf16(),
    "fp16": cast.fp16(),
    "int8": quantize.int8(),
    "int8 stochastic": quantize.int8(stochastic=True, seed=3),
    "int4": quantize.int4(),
    "int4 stochastic": quantize.int4(stochastic=True),
    "fp8": quantize.fp8(),
    "fp8 stochastic": quantize.fp8(stochastic=True),
    "sign": sign(),
    "dynamiq": dynamiq(),
    "dynamiq:3": dynamiq(3),
    "top_k": top_k(0.01),
    "top_k all": top_k(1.0),
    "random_k": random_k(0.1),
}
