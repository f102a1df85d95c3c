# The modules that core/front.py imports at their first use.

from hpcai.train.state import restoring as restoring
