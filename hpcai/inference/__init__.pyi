# The names of this package. core/front.py imports each at its first use.

from hpcai.inference.engine import Engine as Engine
from hpcai.inference.engine import GenerationRequest as GenerationRequest
from hpcai.inference.engine import TokenOutput as TokenOutput
from hpcai.inference.model import Restored as Restored
from hpcai.inference.model import restore as restore
from hpcai.inference.sampling import SamplingParams as SamplingParams
