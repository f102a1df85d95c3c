"""The public path of tools/rl."""

from hpcai.tools.rl import *  # noqa: F403
from hpcai.tools.rl import __all__ as __all__
