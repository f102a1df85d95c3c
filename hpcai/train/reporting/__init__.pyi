# The modules that core/front.py imports at their first use.

from hpcai.train.reporting import curve as curve
from hpcai.train.reporting import field_plot as field_plot
