"""Data: the sources of samples, and which samples each rank sees at each step."""

from hpcai.data.arrays import from_arrays, from_samples
from hpcai.data.dataset import Dataset, Samples

__all__ = ["Dataset", "Samples", "from_arrays", "from_samples"]
