"""Helpers for all packages: flat buffers, array libraries, files, output, environment and text.

Every command imports this package, so it also reports a mixed installation. PyPI's `hpcai` is
another project with the same import name. pip normally replaces one project by the other, and then
none of this code runs. With --target, --ignore-installed or a second installer, that project
overwrites only our hpcai/__init__.py.
"""

import sys

if "_IS_OURS" not in vars(sys.modules["hpcai"]):
    print(
        f"hpcai: warning: {sys.modules['hpcai'].__file__} belongs to another project, probably "
        "PyPI's hpcai, which was installed over this one, so hpcai.init and hpcai.fit are "
        "missing; make a new environment and run `pip install .` in a checkout",
        file=sys.stderr,
    )
