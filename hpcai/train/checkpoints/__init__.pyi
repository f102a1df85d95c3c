# The modules that core/front.py imports at their first use.

from hpcai.train.checkpoints import source_model as source_model
