"""The public path of tools/registry, and of the command `hpcai registry`."""

from hpcai.tools.registry import *  # noqa: F403
from hpcai.tools.registry import __all__ as __all__  # type: ignore[attr-defined]

if __name__ == "__main__":
    from hpcai.tools.registry.cli import main

    raise SystemExit(main())
