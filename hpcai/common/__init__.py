"""Helpers for all packages: flat buffers, array libraries, files, output, environment and text.

Every command imports this package, so it also reports a mixed installation. PyPI's `hpcai` is
another project with the same import name. pip normally replaces one project by the other, and then
none of this code runs. With --target, --ignore-installed or a second installer, that project
overwrites only our hpcai/__init__.py.
"""

import os
import sys
from importlib.machinery import SourceFileLoader

_package = sys.modules["hpcai"]
if _package.__file__ is None:
    # A plain folder named hpcai, such as a run's, hides the package of an editable installation.
    _folder = os.path.dirname(os.path.dirname(__file__))
    vars(_package).update(__path__=[_folder], __file__=os.path.join(_folder, "__init__.py"))
    SourceFileLoader("hpcai", os.path.join(_folder, "__init__.py")).exec_module(_package)

if "_IS_OURS" not in vars(_package):
    print(
        f"hpcai: warning: {_package.__file__} belongs to another project, probably "
        "PyPI's hpcai, which was installed over this one, so hpcai.init and hpcai.fit are "
        "missing; make a new environment and run `pip install .` in a checkout",
        file=sys.stderr,
    )
