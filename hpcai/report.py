"""The public path of the command `hpcai report`, whose code is in tools/."""

from hpcai.tools.report.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
