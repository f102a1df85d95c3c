"""The public path of the command `hpcai recommend`, whose code is in tools/."""

from hpcai.tools.recommend.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
