# For type checkers. At run time released.py maps this public path to the package below.

from hpcai.tools.inference import *  # noqa: F403
