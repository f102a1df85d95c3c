"""The public path of the command `hpcai predict`, whose code is in tools/."""

from hpcai.tools.predict.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
