# The modules that core/front.py imports at their first use.

from hpcai.comm.gpu import device as device
