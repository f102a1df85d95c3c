"""The public path of tools/inference."""

from hpcai.tools.inference import *  # noqa: F403
from hpcai.tools.inference import __all__ as __all__  # type: ignore[attr-defined]
