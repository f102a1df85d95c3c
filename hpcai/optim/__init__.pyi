# The names of this package. common/front.py imports each at its first use.

from hpcai.optim import clip as clip
from hpcai.optim import schedules as schedules
from hpcai.optim.optimizers import Optimizer as Optimizer
from hpcai.optim.optimizers import adam as adam
from hpcai.optim.optimizers import adamw as adamw
from hpcai.optim.optimizers import lamb as lamb
from hpcai.optim.optimizers import momentum as momentum
from hpcai.optim.optimizers import muon as muon
from hpcai.optim.optimizers import nesterov as nesterov
from hpcai.optim.optimizers import sgd as sgd
