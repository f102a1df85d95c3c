"""Data: the sources of samples, and which samples each rank sees at each step.

The path of a sample:

1. `sources` finds the reader for a name or a path. `loading.listing` says which of a folder's files
   belong to which split.
2. Data that fit into memory are read at once (`table`, `in_memory`, `language`). Files of any size
   get an index (`loading.index`), and `loading.feed` loads their blocks within a memory limit.
3. The training rows give the spec (`encoding.spec`): named inputs with scales and categories, the
   label, the classes. A checkpoint's spec comes first (`encoding.adapting`, `loading.fitting`), and
   `spec.require_match` rejects what still differs.
4. `Dataset` joins that spec and a source (`source`) for each split. Checkpoints store the spec and
   a `fingerprint`.
5. In each step the source gives a rank its share of the batch (`sharding`, `loading.order`),
   encoded as the spec says.
"""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)
