# The names of this package. core/front.py imports each at its first use.

from hpcai.shrink.smaller import Smaller as Smaller
from hpcai.shrink.smaller import Stage as Stage
from hpcai.shrink.smaller import smaller as smaller
