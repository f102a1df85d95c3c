"""The version of hpcai, and the folder in which the package is installed."""

import os

__version__ = "0.8.0"

PACKAGE_DIR = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
"""The folder `hpcai`, in a checkout or among the installed packages."""
