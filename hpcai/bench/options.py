"""The options of `hpcai bench`."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from hpcai.bench import sizes
from hpcai.bench.kinds import KINDS
from hpcai.common import files
from hpcai.common.arguments import Parser, integer, local_path, nonempty, number, require_file
from hpcai.common.options import option
from hpcai.common.text import did_you_mean, format_size, short_repr
from hpcai.errors import UsageError
from hpcai.reduce import by_name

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
COLLECTIVES = tuple(KINDS)
CODECS = ("none", "bf16", "int8", "int4")

PLOT_FORMATS = (".png", ".svg", ".pdf")

MAX_BYTES = 4 << 30
"""Many MPI libraries count elements in 31 bits."""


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
        """Return the names in order, without repeats. Raises: ArgumentTypeError if unknown."""
        names = tuple(dict.fromkeys(name.strip() for name in text.split(",")))
        for name in names:
            if known and name not in known:
                hint = did_you_mean(name, known)
                raise argparse.ArgumentTypeError(
                    f"expected some of {','.join(known)}, got {short_repr(name)}{hint}",
                )
        return names

    return read


_positive = integer(1, 1 << 20)
_measured = partial(option, group="what to measure")
_arrays = partial(option, group="arrays")
_step = partial(option, group="the training step")
_time = partial(option, group="time")
_output = partial(option, group="output")


@dataclass(frozen=True, kw_only=True)
class BenchOptions:
    """The options of hpcai.bench."""

    parts: tuple[str, ...] = _measured(
        PARTS, f"some of {','.join(PARTS)} (default: all)", _names(PARTS), metavar="NAMES"
    )
    collectives: tuple[str, ...] = _measured(
        COLLECTIVES,
        f"some of {','.join(COLLECTIVES)} (default: all)",
        _names(COLLECTIVES),
        metavar="NAMES",
    )
    compress: tuple[str, ...] = _measured(
        CODECS,
        f"values of hpcai.train's --compress (default: {','.join(CODECS)})",
        _names(),
        metavar="NAMES",
    )
    begin: int = _arrays(4, "the smallest size", _size, flags=("-b", "--begin"), metavar="BYTES")
    end: int = _arrays(
        64 << 20,
        "the largest size, also to compress (default: 64M)",
        _size,
        flags=("-e", "--end"),
        metavar="BYTES",
    )
    factor: int = _arrays(
        4, "the factor between sizes", integer(2, MAX_BYTES), flags=("-f", "--factor"), metavar="N"
    )
    dtype: str = _arrays(
        "f32", "the dtype of the collectives", flags=("-d", "--dtype"), choices=("f32", "f64")
    )
    symmetric: bool = _arrays(False, "give hpcai's collectives symmetric arrays")
    width: int = _step(1024, "the width of the MLP's two hidden layers", _positive, metavar="N")
    batch: int = _step(128, "samples for each rank", _positive, metavar="N")
    device: str = _measured("cpu", "where the arrays are", choices=("cpu", "cuda"))
    seconds: float = _time(
        60.0, "the time budget; sizes that do not fit are left out", number(above=0), metavar="S"
    )
    rounds: int = _time(
        20, "samples of each time, at most", _positive, flags=("-n", "--rounds"), metavar="N"
    )
    json: Path | None = _output(None, "write all results and samples", _path, metavar="FILE")
    plot: Path | None = _output(
        None, f"draw the results ({', '.join(PLOT_FORMATS)})", _path, metavar="FILE"
    )


def parse(arguments: Sequence[str]) -> BenchOptions:
    """Return the options, having checked that the output files can be written.

    Raises: UsageError. --help prints and raises SystemExit(0).
    """
    parser = Parser("hpcai.bench", DESCRIPTION, BenchOptions)
    if any(word.partition("=")[0] in ("--nodes", "--ranks-per-node") for word in arguments):
        parser.error(
            "expected --forecast with --nodes and --ranks-per-node; a measurement takes the ranks "
            "of its launcher"
        )
    options = parser.parse(arguments)
    if options.begin > options.end:
        begin = format_size(options.begin)
        end = format_size(options.end)
        parser.error(f"expected --end of at least --begin ({begin}), got {end}")
    for name in options.compress:
        by_name(name, ranks=2)  # raises UsageError for an unknown codec
    if options.plot is not None:
        _check_plot(options.plot)
    files.require_distinct([("--json", options.json), ("--plot", options.plot)])
    for path in (options.json, options.plot):
        if path is not None:
            _require_replaceable(path)
    return options


def _check_plot(plot: Path) -> None:
    """Raise UsageError if --plot has an unknown suffix."""
    if plot.suffix.lower() not in PLOT_FORMATS:
        raise UsageError(
            f"--plot: expected a name that ends in {', '.join(PLOT_FORMATS)}; got "
            f"{short_repr(str(plot))}",
        )


def _require_replaceable(path: Path) -> None:
    """Raise UsageError unless the file can be written, under another name first."""
    require_file(path)
    if path.is_file() and not os.access(path.resolve().parent, os.W_OK):
        raise UsageError(f"the folder of {path} cannot be written to; give another path")
