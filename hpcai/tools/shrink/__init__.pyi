# The names of this package. common/front.py imports each at its first use.

from hpcai.tools.shrink.shrinking import Smaller as Smaller
from hpcai.tools.shrink.shrinking import Stage as Stage
from hpcai.tools.shrink.shrinking import smaller as smaller
