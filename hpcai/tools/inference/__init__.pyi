# The names of this package. common/front.py imports each at its first use.

from hpcai.tools.inference.engine import Engine as Engine
from hpcai.tools.inference.engine import GenerationRequest as GenerationRequest
from hpcai.tools.inference.engine import TokenOutput as TokenOutput
from hpcai.tools.inference.model import Restored as Restored
from hpcai.tools.inference.model import restore as restore
from hpcai.tools.inference.sampling import SamplingParams as SamplingParams
