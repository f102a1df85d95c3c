"""Reducers combine codecs and collectives to average an array over all ranks with fewer bytes.

Programs use `GradientReducer` (gradients.py). It and `hpcai.train` get their reducers from
compression.py.

To add a codec to --compress, write it in hpcai/compress/ and give it a row in codec_table.py.
"""
