"""The public path of the command `hpcai generate`, whose code is in tools/."""

from hpcai.tools.generate import main

if __name__ == "__main__":
    raise SystemExit(main())
