"""The public path of tools/shrink, and of the command `hpcai shrink`."""

from hpcai.tools.shrink import *  # noqa: F403
from hpcai.tools.shrink import __all__ as __all__  # type: ignore[attr-defined]

if __name__ == "__main__":
    from hpcai.tools.shrink.cli import main

    raise SystemExit(main())
