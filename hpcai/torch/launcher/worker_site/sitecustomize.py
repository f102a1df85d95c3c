"""Python imports this at its start. It must parse in every version, also in Python 2."""

import os
import sys

if __name__ == "sitecustomize":
    if hasattr(sys, "orig_argv"):  # from Python 3.10
        __import__("hpcai_first_step").install()
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    # As in the rank, only the processes that this one starts find the folder in the variable.
    _inherited = os.environ.pop("PYTHONPATH", "")
    _own = [path for path in _inherited.split(os.pathsep) if path != os.path.dirname(__file__)]
    if _own:
        os.environ["PYTHONPATH"] = os.pathsep.join(_own)
    os.putenv("PYTHONPATH", _inherited)
    # This file hides the sitecustomize of the site or the user, which must still run.
    _this = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError:
        sys.modules["sitecustomize"] = _this
