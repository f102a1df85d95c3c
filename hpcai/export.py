"""The public path of the command `hpcai export`, whose code is in tools/."""

import sys

from hpcai.tools.export.cli import main

if __name__ == "__main__":
    sys.exit(main())
