"""The public path of the command `hpcai serve`, whose code is in tools/."""

import sys

from hpcai.tools.serve.cli import main

if __name__ == "__main__":
    sys.exit(main())
