"""Measure README's figures, and write their tables and the picture.

make figures                              # installs the rivals; needs root and an idle machine
python -m bench.headline --only layout    # repeat some parts, and keep the rest of the record
python -m bench.headline --redraw         # only write the pages again, from the record
python -m bench.headline --trial DIR      # try it at tiny sizes, and write everything into DIR
"""

from __future__ import annotations

import os
import sys
import time
import traceback
from pathlib import Path

import hpcai
from bench.harness.cli import new_parser
from bench.headline import measure, pages, picture
from bench.headline.record import PATH, Record
from hpcai.comm.launch.launcher import launch


def main() -> None:
    parser = new_parser("headline", __doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", nargs="+", choices=measure.PARTS, help="measure these parts")
    choice.add_argument("--redraw", action="store_true", help="measure nothing")
    parser.add_argument("--trial", type=Path, metavar="DIR", help="its figures mean nothing")
    options = parser.parse_args()
    if launch().name:
        parser.error("expected no launcher, since it starts its own jobs")
    if not options.redraw:
        if os.geteuid() != 0:
            parser.error("expected root, which makes the network namespaces")
        if missing := measure.missing_rivals():
            parser.error(f"expected all rivals, got no {', '.join(missing)}; see make figures")
    if options.trial:
        options.trial.mkdir(parents=True, exist_ok=True)
    try:
        if not options.redraw:
            measure_parts(options.only, options.trial)
        write_pages(options.trial)
    except ValueError as error:
        parser.error(str(error))


def placed(path: Path, trial: Path | None) -> Path:
    return trial / path.name if trial else path


def measure_parts(only: list[str] | None, trial: Path | None) -> None:
    """Save the record after each part. If a part fails, the others still run."""
    path = placed(PATH, trial)
    empty = measure.empty_record()
    record = Record.load(path) if only and path.exists() else empty
    if record.processor != empty.processor:
        raise ValueError(
            f"expected a record of {empty.processor}, got {record.processor}; run without --only"
        )
    for name in only or measure.PARTS:
        began = time.monotonic()
        try:
            measure.PARTS[name](record, trial is not None)
        except (Exception, SystemExit):
            traceback.print_exc()
            record.seconds.pop(name, None)
            print(f"part {name} failed", file=sys.stderr)
        else:
            record.versions[name] = hpcai.__version__
            record.seconds[name] = round(time.monotonic() - began)
            print(f"part {name} took {record.seconds[name]} s", file=sys.stderr)
        record.save(path)


def write_pages(trial: Path | None) -> None:
    """Write the tables and the picture. Raises: ValueError if the record lacks a part."""
    record = Record.load(placed(PATH, trial))
    if missing := " ".join(name for name in measure.PARTS if name not in record.seconds):
        raise ValueError(f"expected all parts in the record; run again with --only {missing}")
    texts = {path: pages.with_figures(path, record) for path in pages.PAGES}
    for path, text in texts.items():
        placed(path, trial).write_text(text)
    picture.draw(record, placed(picture.PATH, trial))
    print(pages.readme(record))


if __name__ == "__main__":
    main()
