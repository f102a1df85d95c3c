"""The options of `hpcai bench`."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.bench import sizes
from hpcai.bench.kinds import KINDS
from hpcai.core.arguments import (
    Parser,
    argument,
    integer,
    local_path,
    nonempty,
    number,
    require_file,
)
from hpcai.core.text import did_you_mean, short_repr
from hpcai.errors import UsageError
from hpcai.reduce.named import by_name

DESCRIPTION = """\
Compare hpcai with this site's MPI on the ranks of this job, in about a minute.

    mpirun -n 8 hpcai bench
    mpirun -n 8 hpcai bench --json bench.json --plot bench.png
    mpirun -n 8 hpcai bench --parts collectives --collectives allreduce -b 1M -e 1G

Start it as you start a training run. The exit code is 1 if any value is wrong.

To forecast a training step on more nodes than you have (--forecast --help says more):

    hpcai bench --forecast --nodes 256 --ranks-per-node 128 -- TRAINING OPTIONS
"""

PARTS = ("link", "collectives", "compression", "step")

PLOT_FORMATS = (".png", ".svg", ".pdf")

MAX_BYTES = 4 << 30
"""Many MPI libraries count elements in 31 bits."""


class BenchOptions(NamedTuple):
    """The checked options. --help describes them."""

    parts: tuple[str, ...] = PARTS
    collectives: tuple[str, ...] = tuple(KINDS)
    compress: tuple[str, ...] = ("none", "bf16", "int8", "int4")
    begin: int = 4
    end: int = 64 << 20
    factor: int = 4
    dtype: str = "f32"
    symmetric: bool = False
    width: int = 1024
    batch: int = 128
    device: str = "cpu"
    seconds: float = 60.0
    rounds: int = 20
    json: Path | None = None
    plot: Path | None = None


def parse(arguments: Sequence[str]) -> BenchOptions:
    """Return the options, having checked that the output files can be written.

    Raises: UsageError. --help prints and raises SystemExit(0).
    """
    parser = _parser()
    if any(word.partition("=")[0] in ("--nodes", "--ranks-per-node") for word in arguments):
        parser.error(
            "expected --forecast with --nodes and --ranks-per-node; a measurement takes the ranks "
            "of its launcher"
        )
    options = BenchOptions(**vars(parser.parse_args(arguments)))
    if options.begin > options.end:
        begin = sizes.label(options.begin)
        parser.error(
            f"expected --end of at least --begin ({begin}), got {sizes.label(options.end)}"
        )
    for name in options.compress:
        by_name(name, ranks=2)
    if options.plot is not None:
        _check_plot(options.plot, options.json)
    for path in filter(None, (options.json, options.plot)):
        _require_replaceable(path)
    return options


def _parser() -> Parser:
    parser = Parser("hpcai.bench", DESCRIPTION)
    default = BenchOptions()
    size = argument(_size)
    positive = argument(integer(1, 1 << 20))
    parser.set_defaults(**default._asdict())

    add = parser.add_argument_group("what to measure").add_argument
    add("--parts", type=_names(PARTS), metavar="NAMES", help=f"some of {','.join(PARTS)} (all)")
    add(
        "--collectives",
        type=_names(tuple(KINDS)),
        metavar="NAMES",
        help=f"some of {','.join(KINDS)} (all)",
    )
    add(
        "--compress",
        type=_names(),
        metavar="NAMES",
        help=f"values of hpcai.train's --compress ({','.join(default.compress)})",
    )
    add("--device", choices=("cpu", "cuda"), help="where the arrays lie (%(default)s)")

    add = parser.add_argument_group("arrays").add_argument
    add("-b", "--begin", type=size, metavar="BYTES", help="the smallest size (%(default)s)")
    add("-e", "--end", type=size, metavar="BYTES", help="the largest size, also to compress (64M)")
    add(
        "-f",
        "--factor",
        type=argument(integer(2, MAX_BYTES)),
        metavar="N",
        help="between sizes (%(default)s)",
    )
    add("-d", "--dtype", choices=("f32", "f64"), help="of the collectives (%(default)s)")
    add("--symmetric", action="store_true", help="give hpcai's collectives symmetric arrays")

    add = parser.add_argument_group("the training step").add_argument
    add("--width", type=positive, metavar="N", help="of the MLP's two hidden layers (%(default)s)")
    add("--batch", type=positive, metavar="N", help="samples for each rank (%(default)s)")

    add = parser.add_argument_group("time").add_argument
    add(
        "--seconds",
        type=argument(number(above=0)),
        metavar="S",
        help="the time budget; sizes that do not fit are left out (%(default)g)",
    )
    add(
        "-n",
        "--rounds",
        type=positive,
        metavar="N",
        help="samples of each time, at most (%(default)s)",
    )

    add = parser.add_argument_group("output").add_argument
    add("--json", type=argument(_path), metavar="FILE", help="write all results and samples")
    add(
        "--plot",
        type=argument(_path),
        metavar="FILE",
        help=f"draw the results ({', '.join(PLOT_FORMATS)})",
    )
    return parser


def _size(text: str) -> int:
    """bytes from 1 to 4G, such as 512, 64K or 1G"""
    nbytes = sizes.size_of(text)
    if not 1 <= nbytes <= MAX_BYTES:
        raise ValueError
    return nbytes


def _path(text: str) -> Path:
    """the path of a file"""
    return Path(local_path(nonempty(text)))


def _names(known: Sequence[str] = ()) -> Callable[[str], tuple[str, ...]]:
    """Return an argparse type for names between commas. known: the only valid names, if given."""

    def read(text: str) -> tuple[str, ...]:
        names = tuple(dict.fromkeys(name.strip() for name in text.split(",")))
        for name in names:
            if known and name not in known:
                hint = did_you_mean(name, known)
                raise argparse.ArgumentTypeError(
                    f"expected some of {','.join(known)}, got {short_repr(name)}{hint}",
                )
        return names

    return read


def _check_plot(plot: Path, json: Path | None) -> None:
    if plot.suffix.lower() not in PLOT_FORMATS:
        raise UsageError(
            f"--plot: expected a name that ends in {', '.join(PLOT_FORMATS)}; got "
            f"{short_repr(str(plot))}",
        )
    if json is not None and os.path.realpath(json) == os.path.realpath(plot):
        raise UsageError(
            f"expected different files for --json and --plot, got {short_repr(str(plot))} twice",
        )


def _require_replaceable(path: Path) -> None:
    """Raise UsageError unless the file can be written, under another name first."""
    require_file(path)
    if path.is_file() and not os.access(path.resolve().parent, os.W_OK):
        raise UsageError(f"the folder of {path} cannot be written to; give another path")
