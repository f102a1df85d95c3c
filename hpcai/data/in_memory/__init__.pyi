# The names of this package. core/front.py imports each at its first use.

from hpcai.data.in_memory import arrays as arrays
from hpcai.data.in_memory import idx as idx
from hpcai.data.in_memory import npz as npz
from hpcai.data.in_memory import rank_rows as rank_rows
from hpcai.data.in_memory import sparse as sparse
from hpcai.data.in_memory import svmlight as svmlight
