# The modules that core/front.py imports at their first use.

from hpcai.comm.executors import cost_model as cost_model
from hpcai.comm.executors import native as native
from hpcai.comm.executors import python as python
from hpcai.comm.executors import runner as runner
