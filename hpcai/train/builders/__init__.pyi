# The modules that core/front.py imports at their first use.

from hpcai.train.builders import base_model as base_model
from hpcai.train.builders import class_weights as class_weights
from hpcai.train.builders import own_codec as own_codec
from hpcai.train.builders import teacher as teacher
from hpcai.train.builders import user_objects as user_objects
