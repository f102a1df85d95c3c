"""Measure README's figures, and write their tables and the picture.

make figures                        # installs the rivals first; needs root and an idle machine
python -m bench.headline --redraw   # only write them again, from the stored record
"""

from __future__ import annotations

import os

from bench.harness.cli import new_parser
from bench.headline import measure, pages, picture
from bench.headline.record import Record
from hpcai.comm.launch.launcher import launch


def main() -> None:
    parser = new_parser("headline", __doc__)
    parser.add_argument("--redraw", action="store_true", help="measure nothing")
    options = parser.parse_args()
    if launch().name:
        parser.error("expected no launcher, since it starts its own jobs")
    if not options.redraw:
        if os.geteuid() != 0:
            parser.error("expected root, which makes the network namespaces")
        if missing := measure.missing_rivals():
            parser.error(f"expected all rivals, got no {', '.join(missing)}; run make figures")
        measure.everything().save()
    try:
        record = Record.load()
        texts = {path: pages.with_figures(path, record) for path in pages.PAGES}
    except ValueError as error:
        parser.error(str(error))
    for path, text in texts.items():
        path.write_text(text)
    picture.draw(record)
    print(pages.readme(record))


if __name__ == "__main__":
    main()
