"""Reducers combine codecs and collectives to average an array over all ranks with fewer bytes.

Programs use `GradientReducer` (gradients.py). engine.py shows what it shares with the trainer and
the hooks for PyTorch.

To add a codec to --compress, write it in hpcai/compress/ and give it a row in codec_table.py.
"""
