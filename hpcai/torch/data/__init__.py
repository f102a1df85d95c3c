"""Data for PyTorch loops: each sample once an epoch, even after a resume on other ranks.

The number of ranks may change. Both classes work with any backend, also with Gloo under torchrun.
"""

from hpcai.torch.data.group_ranks import ranks
from hpcai.torch.data.loader_dataset import LoaderDataset
from hpcai.torch.data.stateful_loader import StatefulDataLoader

__all__ = ["LoaderDataset", "StatefulDataLoader", "ranks"]
