# The names of this package. core/front.py imports each at its first use.

from hpcai.strategies.wrappers import calibrated as calibrated
from hpcai.strategies.wrappers import compressed as compressed
from hpcai.strategies.wrappers import mixed as mixed
from hpcai.strategies.wrappers import orthogonalized as orthogonalized
from hpcai.strategies.wrappers import prunable as prunable
from hpcai.strategies.wrappers import pruned as pruned
from hpcai.strategies.wrappers import redundant as redundant
from hpcai.strategies.wrappers import robust as robust
from hpcai.strategies.wrappers import tied as tied
