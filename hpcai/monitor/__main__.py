"""`hpcai monitor FOLDER`: write configuration files for Prometheus, Alertmanager and Grafana.

alerts.yml has alerts and recorded series, prometheus.yml and alertmanager.yml are examples, and
dashboard.json is for Grafana.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from hpcai.common.arguments import Parser, local_file
from hpcai.common.options import positional
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError, UsageError

OPS = Path(__file__).with_name("ops")


@dataclass(frozen=True, kw_only=True)
class MonitorOptions:
    """The options of hpcai.monitor."""

    folder: Path = positional("the folder to write, which is made if it does not exist", local_file)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code."""
    try:
        options = Parser("hpcai.monitor", __doc__, MonitorOptions).parse(arguments)
        for path in copy_files(options.folder):
            print(path)
    except (HpcaiError, OSError) as error:
        print(f"hpcai.monitor: error: {one_line(error)}", file=sys.stderr, flush=True)
        return getattr(error, "exit_code", 1)
    return 0


def copy_files(folder: Path) -> list[Path]:
    """Copy the files into the folder and return their paths.

    Raises: UsageError if a file exists: it may have been edited.
    """
    copies = [folder / path.name for path in sorted(OPS.iterdir())]
    for path in copies:
        if path.exists() or path.is_symlink():
            raise UsageError(f"{path} exists, and may have your changes; give another folder")
    folder.mkdir(parents=True, exist_ok=True)
    try:
        return [Path(shutil.copyfile(OPS / path.name, path)) for path in copies]
    except OSError as error:
        for path in copies:
            path.unlink(missing_ok=True)
        raise UsageError(f"{folder} cannot be written: {error.strerror or error}") from None


if __name__ == "__main__":
    sys.exit(main())
