"""The mean of gradients over ranks, with fewer bytes. Each entry imports only those below it.

gradients.py  `GradientReducer`, the engine's adapter for a user's loop
engine/       named arrays: the vote, packing, state; the DDP hook and Horovod enter here
advice.py     predicts which codec is the fastest
overlap.py    how much communication a backward pass hides
buckets/      flat buckets: residuals, non-finite steps, counts; the trainer and FSDP2 enter here
robust.py     reducers that limit the harm of wrong ranks
reducers/     one flat array: a codec and its collective; codec_table.py lists those of --compress
verify.py     collectives that check for silent corruption

Other packages import what __init__.pyi lists.
"""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
