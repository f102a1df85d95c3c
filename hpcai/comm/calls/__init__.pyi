# The modules that core/front.py imports at their first use.

from hpcai.comm.calls import rooted_calls as rooted_calls
from hpcai.comm.calls import scalars as scalars
from hpcai.comm.calls import uneven_calls as uneven_calls
