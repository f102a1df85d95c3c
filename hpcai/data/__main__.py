"""`hpcai data`: look at, check and rewrite data sets in files, and train a tokenizer.

    hpcai data inspect s3://bucket/clicks
    mpirun -n 8 hpcai data verify photos
    mpirun -n 8 hpcai data shard photos photo-shards --test 0.1

A source is a folder, a file, a pattern or a URL with Parquet, Arrow, JSON lines, WebDataset's tar,
Mosaic's MDS, images, sounds, .npy arrays or tokens. The ranks divide the files among them.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcai.comm.command import run_main
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.core.arguments import Parser, argument, integer_argument, local_path, number
from hpcai.core.text import counted, in_bytes, name_list, printable
from hpcai.data import text
from hpcai.data.tokenizer import bpe
from hpcai.errors import DataError, UsageError

if TYPE_CHECKING:
    from hpcai.data.loading.feed import Feed
    from hpcai.data.loading.index import SourceIndex
    from hpcai.data.loading.listing import Listing
    from hpcai.data.loading.writing import Tokenizing

PROGRAM = "hpcai.data"

LISTED = 100
"""The most columns and broken parts that are printed."""


def main(arguments: Sequence[str] | None = None, comm: Any = None) -> int:
    """Run the command with these arguments (default: the command line's) on `comm`, as for `fit`;
    return the exit code.
    """
    return run_main(PROGRAM, arguments, _run, _tell, comm=comm)


def _tell(arguments: Sequence[str]) -> None:
    with contextlib.suppress(SystemExit):
        _parser().parse_args([word for word in arguments[:1] if word in ACTIONS] + ["--help"])


def _run(comm: Communicator, arguments: Sequence[str]) -> None:
    options = comm.on_root(lambda: _parser().parse_args(arguments))
    ACTIONS[options.action](options, comm)


def _open(options: argparse.Namespace, comm: Communicator, skip_broken: bool) -> dict[str, Feed]:
    """Return a feed for each split of the source, or one for "all".

    They are read one after the other. Collective.
    """
    from hpcai.data.loading import listing, media
    from hpcai.data.loading.feed import Feed
    from hpcai.data.loading.formats.format import ReadOptions
    from hpcai.data.loading.index import build_splits
    from hpcai.data.loading.loader import memory_limit
    from hpcai.data.loading.ranks import CommunicatorRanks
    from hpcai.data.loading.storage import Storage

    ranks = CommunicatorRanks(comm)
    limit = memory_limit(options.memory, ranks)
    reading = ReadOptions(
        limit // 2,
        columns=tuple(dict.fromkeys(options.columns.split(","))) if options.columns else None,
        context=options.context,
        token_dtype=options.token_dtype,
        skip_broken=skip_broken,
        verify=options.action == "verify",
    )
    notes = []

    def choose(source: Listing) -> Sequence[str | None]:
        if options.action == "inspect" and source.left_out[listing.NOTES]:
            notes.append(
                f"skipped {listing.describe(source.left_out[listing.NOTES], listing.NOTES)}"
            )
        return _splits_to_read(options, source)

    indexes = build_splits(listing.places_of(options.source), reading, Storage(), ranks, choose)
    next(iter(indexes.values())).left_out += notes
    ranks.on_all(
        lambda: media.require_for(
            [column for index in indexes.values() for column in index.columns]
        )
    )
    return {split: Feed(index, ranks, limit, True) for split, index in indexes.items()}


def _splits_to_read(options: argparse.Namespace, source: Listing) -> Sequence[str | None]:
    if options.split:
        return [options.split]
    divides_anew = options.action == "shard" and options.test and len(source.named_splits) == 1
    if divides_anew or source.named_splits in ([], ["train"]):
        return [None]
    return source.splits


def _inspect(options: argparse.Namespace, comm: Communicator) -> None:
    for feed in _open(options, comm, skip_broken=False).values():
        if comm.rank == 0:
            print(*_description(feed), sep="\n  ")


def _description(feed: Feed) -> Iterator[str]:
    index = feed.index
    sizes = [file.size for shard in index.shards for file in shard.files]
    held = f"cached on {counted(feed.ranks.size, 'rank')}, and shuffled as a whole"
    if not feed.caches:
        window = feed.default_window()
        blocks = max(1, round(len(index.rows) * window / index.samples))
        held = (
            f"streamed; {counted(window, 'sample')} of {counted(blocks, 'random block')} are "
            "shuffled together"
        )
    yield f"{printable(index.name)}: {counted(index.samples, 'sample')}"
    yield f"files    {index.format.name}, {counted(len(sizes), 'file')}, {in_bytes(sum(sizes))}"
    yield f"blocks   {len(index.rows):,}, the largest of {counted(int(index.rows.max()), 'sample')}"
    yield f"memory   about {in_bytes(index.size)}; with {in_bytes(feed.memory)} a rank {held}"
    for column in index.columns[:LISTED]:
        yield f"column   {printable(column.name)}: {column}"
    if len(index.columns) > LISTED:
        yield f"and {counted(len(index.columns) - LISTED, 'more column')}"
    if classes := next((column.classes for column in index.columns if column.classes), None):
        yield f"classes  {name_list([*classes])}"
    yield from index.warnings


def _verify(options: argparse.Namespace, comm: Communicator) -> None:
    from hpcai.data.loading.index import count_broken
    from hpcai.data.loading.survey import find_broken

    broken = []
    samples = 0
    for feed in _open(options, comm, skip_broken=True).values():
        broken += [*feed.index.broken, *find_broken(feed.index, feed.ranks)[0]]
        samples += feed.index.samples
        for warning in feed.index.left_out if comm.rank == 0 else ():
            log.warn(warning)
    if comm.rank == 0:
        lines = [printable(f"{part.place}: {part.reason}") for part in broken[:LISTED]]
        print(
            *lines or [f"{printable(options.source)}: {counted(samples, 'sample')}, all intact"],
            sep="\n",
        )
    if broken:
        raise DataError(
            f"{options.source}: expected intact files, but cannot read "
            f"{count_broken(broken, samples)}"
        )


def _shard(options: argparse.Namespace, comm: Communicator) -> None:
    from hpcai.data.loading.survey import intact
    from hpcai.data.loading.writing import write

    feeds = {}
    skipped: list[str] = []
    for split, feed in _open(options, comm, options.skip_broken).items():
        feeds["train" if split == "all" else split] = intact(feed, skipped)
        tokenizing = comm.on_all(functools.partial(_tokenizing, options, feed.index))
    if options.test and [*feeds] != ["train"]:
        raise UsageError(
            f"--test: expected a source without splits, got {name_list([*feeds])}; give --split "
            "train"
        )
    size = int(options.megabytes * 1e6)
    counts = write(
        feeds,
        Path(options.folder),
        size,
        options.seed,
        not options.no_shuffle,
        options.test,
        tokenizing,
    )
    if comm.rank == 0:
        for warning in skipped:
            log.warn(printable(warning))
        for split, (files, count) in counts.items():
            amount = counted(count, "token" if tokenizing else "sample")
            print(f"{printable(options.folder)}, {split}: {amount} in {counted(files, 'file')}")


def _tokenizing(options: argparse.Namespace, index: SourceIndex) -> Tokenizing | None:
    from hpcai.data.loading.writing import Tokenizing

    if options.tokenizer is None:
        if options.end_token is not None:
            raise UsageError("--end-token is for --tokenizer; give both, or neither")
        return None
    columns = [
        column for column in index.columns if options.columns or column not in index.partitions
    ]
    if [column.kind for column in columns] != ["text"]:
        names = name_list([column.name for column in columns])
        raise UsageError(
            f"--tokenizer: expected one column of text, got {names}; name it with --columns"
        )
    tokens = text.of_file(Path(options.tokenizer))
    if options.end_token is None and len(tokens.special) != 1:
        raise UsageError(
            f"expected one special token to end each text, but {options.tokenizer} has "
            f"{len(tokens.special):,}; give a token's number with --end-token"
        )
    end = min(tokens.special) if options.end_token is None else options.end_token
    if end >= tokens.size:
        raise UsageError(
            f"--end-token: expected a token below the tokenizer's {tokens.size:,}, got {end:,}"
        )
    return Tokenizing(Path(options.tokenizer), tokens, end)


ACTIONS = {"inspect": _inspect, "verify": _verify, "shard": _shard, "tokenizer": bpe.run}


def _parser() -> Parser:
    parser = Parser(PROGRAM, __doc__)
    parser.add_encrypt()
    actions = parser.add_subparsers(
        dest="action", required=True, metavar="ACTION", parser_class=_ActionParser
    )

    def action(name: str, about: str) -> argparse.ArgumentParser:
        added: argparse.ArgumentParser = actions.add_parser(
            name, help=about, description=f"{about[0].upper()}{about[1:]}."
        )
        return added

    readers = (
        action(
            "inspect",
            "print a source's samples, columns and size, and how the loader would hold and "
            "shuffle it",
        ),
        action(
            "verify",
            "read and decode every sample, and name the broken ones; exit with 1 if there are any",
        ),
        shard := action(
            "shard", "rewrite a source as shuffled Parquet shards, or its texts as token files"
        ),
    )
    for reader in readers:
        reader.add_argument("source", help="a folder, a file, a pattern in quotes, or a URL")
        reader.add_argument(
            "--split",
            choices=("train", "test", "validation", "other", "all"),
            help="only this split (default: each split)",
        )
        reader.add_argument("--columns", metavar="A,B", help="only these columns")
        reader.add_argument(
            "--memory",
            metavar="SIZE",
            help="for each rank, as in 2GB (default: its share of half the free memory)",
        )
        reader.add_argument(
            "--context",
            type=integer_argument(1, 1 << 24),
            metavar="N",
            help="token files: the tokens of a sample",
        )
        reader.add_argument(
            "--token-dtype",
            choices=("uint8", "uint16", "uint32"),
            help="for .bin files without a header",
        )
    shard.add_argument(
        "folder", type=local_path, help="the new folder, which all ranks can write to"
    )
    shard.add_argument(
        "--megabytes",
        type=argument(number(above=0, max=1000)),
        default=64,
        metavar="X",
        help="of a shard before compression (default: 64)",
    )
    shard.add_argument(
        "--test",
        type=argument(number(min=0, below=1)),
        default=0,
        metavar="FRACTION",
        help="the samples for a split 'test'",
    )
    shard.add_argument(
        "--seed",
        type=integer_argument(0, 2**64 - 1),
        default=0,
        metavar="N",
        help="of the shuffle and of --test (default: 0)",
    )
    shard.add_argument("--no-shuffle", action="store_true", help="keep the order of the samples")
    shard.add_argument(
        "--skip-broken",
        action="store_true",
        help="leave out broken files and samples, and count them",
    )
    shard.add_argument(
        "--tokenizer",
        type=local_path,
        metavar="FILE",
        help="a tokenizer.json: write the texts as token files",
    )
    shard.add_argument(
        "--end-token",
        type=integer_argument(0, 2**32 - 1),
        metavar="N",
        help="the token after each text (default: the tokenizer's only special token)",
    )
    bpe.add_arguments(
        action(
            "tokenizer", "train a byte-level BPE tokenizer on text files, or on a column of texts"
        )
    )
    return parser


class _ActionParser(Parser):
    def __init__(self, prog: str, description: str | None = None, **_: Any):
        super().__init__(prog, description)
        self.add_encrypt()


if __name__ == "__main__":
    sys.exit(main())
