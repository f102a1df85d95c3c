# The names of this package. common/front.py imports each at its first use.

from hpcai.data import transforms as transforms
from hpcai.data.dataset import Dataset as Dataset
from hpcai.data.dataset import Samples as Samples
from hpcai.data.in_memory.arrays import from_arrays as from_arrays
from hpcai.data.in_memory.arrays import from_samples as from_samples
from hpcai.data.loading.loader import Loader as Loader
from hpcai.data.loading.loader import loader as loader
from hpcai.data.sources import digits as digits
from hpcai.data.sources import files as files
from hpcai.data.sources import load as load
from hpcai.data.validation import Validation as Validation
