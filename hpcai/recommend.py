"""The public path of the command `hpcai recommend`, whose code is in tools/."""

import sys

from hpcai.tools.recommend.cli import main

if __name__ == "__main__":
    sys.exit(main())
