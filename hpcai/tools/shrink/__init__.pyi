# The names of this package. common/front.py imports each at its first use.

from hpcai.tools.shrink.smaller import Smaller as Smaller
from hpcai.tools.shrink.smaller import Stage as Stage
from hpcai.tools.shrink.smaller import smaller as smaller
