"""The public path of the command `hpcai predict`, whose code is in tools/."""

import sys

from hpcai.tools.predict.cli import main

if __name__ == "__main__":
    sys.exit(main())
