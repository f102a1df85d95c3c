# The names of this package. core/front.py imports each at its first use.

from hpcai import comm as comm
from hpcai import compress as compress
from hpcai import data as data
from hpcai import errors as errors
from hpcai import monitor as monitor
from hpcai import nn as nn
from hpcai import optim as optim
from hpcai import reduce as reduce
from hpcai import registry as registry
from hpcai.comm.communicator import Communicator as Communicator
from hpcai.comm.jobs.job import init as init
from hpcai.comm.jobs.job import programs as programs
from hpcai.comm.threads import run as _run_threads
from hpcai.comm.watchdog.background import Background as Background
from hpcai.core.version import __version__ as __version__
from hpcai.embeddings.tables import Embeddings as Embeddings
from hpcai.errors import CheckpointError as CheckpointError
from hpcai.errors import DataError as DataError
from hpcai.errors import HpcaiError as HpcaiError
from hpcai.errors import NonFiniteError as NonFiniteError
from hpcai.errors import RankMismatch as RankMismatch
from hpcai.errors import UsageError as UsageError
from hpcai.inference.complete import complete as complete
from hpcai.predict.predictions import predictions as predictions
from hpcai.reduce.gradients import GradientReducer as GradientReducer
from hpcai.run.run import Run as Run
from hpcai.run.tracked.declarations import per_rank as per_rank
from hpcai.run.tracked.declarations import sharded as sharded
from hpcai.train.api import Saved as Saved
from hpcai.train.api import Trained as Trained
from hpcai.train.api import fit as fit
from hpcai.train.api import load as load

run_threads = _run_threads
