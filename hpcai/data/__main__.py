"""`hpcai data`: look at, check and rewrite data sets in files, and train a tokenizer.

    hpcai data inspect s3://bucket/clicks
    mpirun -n 8 hpcai data verify photos
    mpirun -n 8 hpcai data shard photos photo-shards --test 0.1

A source is a folder, a file, a pattern or a URL with Parquet, Arrow, JSON lines, WebDataset's tar, Mosaic's MDS, images, sounds,
.npy arrays or tokens. The ranks divide the files among them.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcai.comm.command import run_main
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.core.arguments import Parser, argument, local_path, number, whole_number
from hpcai.core.text import counted, in_bytes, name_list, printable
from hpcai.data import text
from hpcai.data.tokenizer import bpe
from hpcai.errors import DataError, UsageError

if TYPE_CHECKING:
    from hpcai.data.loading.loader import Loader
    from hpcai.data.loading.writing import Tokenizing

PROGRAM = "hpcai.data"

LISTED = 100
"""The most columns and broken parts that are printed."""


def main(arguments: Sequence[str] | None = None, comm: Any = None) -> int:
    """Run the command with these arguments (default: the command line's) on `comm`, as for `fit`; return the exit code."""
    return run_main(PROGRAM, arguments, _run, _tell, comm=comm)


def _tell(arguments: Sequence[str]) -> None:
    with contextlib.suppress(SystemExit):
        _parser().parse_args([word for word in arguments[:1] if word in ACTIONS] + ["--help"])


def _run(comm: Communicator, arguments: Sequence[str]) -> None:
    options = comm.on_root(lambda: _parser().parse_args(arguments))
    ACTIONS[options.action](options, comm)


def _open(options: argparse.Namespace, comm: Communicator, skip_broken: bool) -> dict[str | None, Loader]:
    """Return a loader for each split of the source, or for all of it under the key None. Collective."""
    from hpcai.data.loading.loader import loader, splits_of

    columns = options.columns.split(",") if options.columns else None
    settings = {"columns": columns, "memory": options.memory, "context": options.context, "token_dtype": options.token_dtype}
    splits = [options.split] if options.split else comm.on_root(lambda: splits_of(options.source, options.context))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "skipped ")  # the actions report in their own way
        loaders = {
            split: loader(options.source, 1, comm, split=split, skip_broken=skip_broken, **settings) for split in splits or [None]
        }
    for opened in loaders.values() if "other" in loaders else ():
        opened.feed.index.left_out = [line for line in opened.feed.index.left_out if "mark no split" not in line]
    return loaders


def _inspect(options: argparse.Namespace, comm: Communicator) -> None:
    for split, loader in _open(options, comm, skip_broken=False).items():
        if comm.rank != 0:
            continue
        index = loader.feed.index
        files = [file for shard in index.shards for file in shard.files]
        blocks = max(1, round(len(index.rows) * loader.window / loader.samples))
        held = f"cached on {counted(comm.size, 'rank')}, and shuffled as a whole"
        if not loader.cached:
            held = f"streamed; {counted(loader.window, 'sample')} of {counted(blocks, 'random block')} are shuffled together"
        lines = [
            f"{printable(options.source)}{f', {split}' * bool(split)}: {counted(loader.samples, 'sample')}",
            f"  files    {index.format.name}, {counted(len(files), 'file')}, {in_bytes(sum(file.size for file in files))}",
            f"  blocks   {len(index.rows):,}, the largest of {counted(int(index.rows.max()), 'sample')}",
            f"  memory   about {in_bytes(index.size)}; with {in_bytes(loader.feed.memory)} a rank {held}",
            *(f"  column   {printable(name)}: {about}" for name, about in [*loader.columns.items()][:LISTED]),
            *[f"  and {counted(len(loader.columns) - LISTED, 'more column')}"] * (len(loader.columns) > LISTED),
            *[f"  classes  {name_list(loader.classes)}"] * bool(loader.classes),
        ]
        print(*lines, *(f"  {warning}" for warning in index.warnings), sep="\n")


def _verify(options: argparse.Namespace, comm: Communicator) -> None:
    from hpcai.data.loading.index import count_broken
    from hpcai.data.loading.survey import find_broken

    broken, samples = [], 0
    for loader in _open(options, comm, skip_broken=True).values():
        broken += [*loader.feed.index.broken, *find_broken(loader.feed.index, loader.feed.ranks)[0]]
        samples += loader.samples
        for warning in loader.feed.index.left_out if comm.rank == 0 else ():
            log.warn(warning)
    if comm.rank == 0:
        lines = [printable(f"{part.place}: {part.reason}") for part in broken[:LISTED]]
        print(*lines or [f"{printable(options.source)}: {counted(samples, 'sample')}, all intact"], sep="\n")
    if broken:
        raise DataError(f"{options.source}: expected intact files, but cannot read {count_broken(broken, samples)}")


def _shard(options: argparse.Namespace, comm: Communicator) -> None:
    from hpcai.data.loading.survey import intact
    from hpcai.data.loading.writing import write

    feeds, skipped = {}, list[str]()
    for split, loader in _open(options, comm, options.skip_broken).items():
        feeds["train" if split in (None, "all") else str(split)] = intact(loader.feed, skipped)
        tokenizing = comm.on_all(functools.partial(_tokenizing, options, loader))
    if options.test and [*feeds] != ["train"]:
        raise UsageError(f"--test: expected a source without splits, got {name_list([*feeds])}; give --split train")
    size = int(options.megabytes * 1e6)
    counts = write(feeds, Path(options.folder), size, options.seed, not options.no_shuffle, options.test, tokenizing)
    if comm.rank == 0:
        for warning in skipped:
            log.warn(printable(warning))
        for split, (files, count) in counts.items():
            amount = counted(count, "token" if tokenizing else "sample")
            print(f"{printable(options.folder)}, {split}: {amount} in {counted(files, 'file')}")


def _tokenizing(options: argparse.Namespace, loader: Loader) -> Tokenizing | None:
    from hpcai.data.loading.writing import Tokenizing

    if options.tokenizer is None:
        if options.end_token is not None:
            raise UsageError("--end-token is for --tokenizer; give both, or neither")
        return None
    if [*loader.columns.values()] != ["text"]:
        raise UsageError(f"--tokenizer: expected one column of text, got {name_list([*loader.columns])}; name it with --columns")
    tokens = text.of_file(Path(options.tokenizer))
    if options.end_token is None and len(tokens.special) != 1:
        raise UsageError(
            f"expected one special token to end each text, but {options.tokenizer} has {len(tokens.special):,}; "
            "give a token's number with --end-token"
        )
    end = min(tokens.special) if options.end_token is None else options.end_token
    if end >= tokens.size:
        raise UsageError(f"--end-token: expected a token below the tokenizer's {tokens.size:,}, got {end:,}")
    return Tokenizing(Path(options.tokenizer), tokens, end)


ACTIONS = {"inspect": _inspect, "verify": _verify, "shard": _shard, "tokenizer": bpe.run}


def _parser() -> Parser:
    parser = Parser(PROGRAM, __doc__)
    parser.add_encrypt()
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION", parser_class=_ActionParser)

    def action(name: str, about: str) -> argparse.ArgumentParser:
        added: argparse.ArgumentParser = actions.add_parser(name, help=about, description=f"{about[0].upper()}{about[1:]}.")
        return added

    readers = (
        action("inspect", "print a source's samples, columns and size, and how the loader would hold and shuffle it"),
        action("verify", "read and decode every sample, and name the broken ones; exit with 1 if there are any"),
        shard := action("shard", "rewrite a source as shuffled Parquet shards, or its texts as token files"),
    )
    for reader in readers:
        reader.add_argument("source", help="a folder, a file, a pattern in quotes, or a URL")
        reader.add_argument(
            "--split", choices=("train", "test", "validation", "other", "all"), help="only this split (default: each split)"
        )
        reader.add_argument("--columns", metavar="A,B", help="only these columns")
        reader.add_argument(
            "--memory", metavar="SIZE", help="for each rank, as in 2GB (default: its share of half the free memory)"
        )
        reader.add_argument("--context", type=whole_number(1, 1 << 24), metavar="N", help="token files: the tokens of a sample")
        reader.add_argument("--token-dtype", choices=("uint8", "uint16", "uint32"), help="for .bin files without a header")
    shard.add_argument("folder", type=local_path, help="the new folder, which all ranks can write to")
    shard.add_argument(
        "--megabytes",
        type=argument(number(above=0, most=1000)),
        default=64,
        metavar="X",
        help="of a shard before compression (default: 64)",
    )
    shard.add_argument(
        "--test", type=argument(number(least=0, below=1)), default=0, metavar="FRACTION", help="the samples for a split 'test'"
    )
    shard.add_argument(
        "--seed", type=whole_number(0, 2**64 - 1), default=0, metavar="N", help="of the shuffle and of --test (default: 0)"
    )
    shard.add_argument("--no-shuffle", action="store_true", help="keep the order of the samples")
    shard.add_argument("--skip-broken", action="store_true", help="leave out broken files and samples, and count them")
    shard.add_argument("--tokenizer", type=local_path, metavar="FILE", help="a tokenizer.json: write the texts as token files")
    shard.add_argument(
        "--end-token",
        type=whole_number(0, 2**32 - 1),
        metavar="N",
        help="the token after each text (default: the tokenizer's only special token)",
    )
    bpe.add_arguments(action("tokenizer", "train a byte-level BPE tokenizer on text files"))
    return parser


class _ActionParser(Parser):
    def __init__(self, prog: str, description: str | None = None, **_: Any):
        super().__init__(prog, description)
        self.add_encrypt()


if __name__ == "__main__":
    sys.exit(main())
