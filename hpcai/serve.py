"""The public path of the command `hpcai serve`, whose code is in tools/."""

from hpcai.tools.serve.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
