"""The public path of the command `hpcai export`, whose code is in tools/."""

from hpcai.tools.export.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
