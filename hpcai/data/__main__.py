"""`hpcai data`: look at, check and rewrite data sets in files, and train a tokenizer.

    hpcai data inspect s3://bucket/clicks
    mpirun -n 8 hpcai data verify photos
    mpirun -n 8 hpcai data shard photos photo-shards --test 0.1

A source is a folder, a file, a pattern or a URL with Parquet, Arrow, JSON lines, WebDataset's tar,
Mosaic's MDS, images, sounds, HDF5, NetCDF, Zarr, .npy arrays or tokens. The ranks divide the files
among them.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from hpcai.comm import Communicator, run_main
from hpcai.common import log
from hpcai.common.arguments import Parser, integer, local_path, number
from hpcai.common.options import option, positional
from hpcai.common.text import counted, format_bytes, name_list, printable
from hpcai.data.language import text
from hpcai.data.loading.columns import label_classes
from hpcai.data.tokenizer import bpe
from hpcai.errors import DataError, UsageError

if TYPE_CHECKING:
    from hpcai.data.loading.feed import Feed
    from hpcai.data.loading.index import SourceIndex
    from hpcai.data.loading.listing import Listing
    from hpcai.data.loading.writing import Tokenizing

PROGRAM = "hpcai.data"

LISTED = 100
"""The maximum number of columns, and of broken parts, that are printed."""


@dataclass(frozen=True, kw_only=True)
class SourceOptions:
    """The options of the actions that read a source."""

    source: str = positional("a folder, a file, a pattern in quotes, or a URL")
    split: str | None = option(
        None,
        "only this split (default: each split)",
        choices=("train", "test", "validation", "other", "all"),
    )
    columns: str | None = option(None, "only these columns", metavar="A,B")
    memory: str | None = option(
        None,
        "memory for each rank, as in 2GB (default: its share of half the free memory)",
        metavar="SIZE",
    )
    context: int | None = option(
        None, "token files: the tokens of a sample", integer(1, 1 << 24), metavar="N"
    )
    token_dtype: str | None = option(
        None, "for .bin files without a header", choices=("uint8", "uint16", "uint32")
    )


@dataclass(frozen=True, kw_only=True)
class ShardOptions(SourceOptions):
    """The options of `hpcai data shard`."""

    folder: str = positional("the new folder, which all ranks can write to", local_path)
    megabytes: float = option(
        64, "the size of a shard before compression", number(above=0, max=1000), metavar="X"
    )
    test: float = option(
        0, "the samples for a split 'test'", number(min=0, below=1), metavar="FRACTION"
    )
    seed: int = option(0, "seed of the shuffle and of --test", integer(0, 2**64 - 1), metavar="N")
    no_shuffle: bool = option(False, "keep the order of the samples")
    skip_broken: bool = option(False, "leave out broken files and samples, and count them")
    tokenizer: str | None = option(
        None, "a tokenizer.json: write the texts as token files", local_path, metavar="FILE"
    )
    end_token: int | None = option(
        None,
        "the token after each text (default: the tokenizer's only special token)",
        integer(0, 2**32 - 1),
        metavar="N",
    )


def main(arguments: Sequence[str] | None = None, comm: Any = None) -> int:
    """Run the command on `comm`, which is as for `fit`, and return the exit code."""
    return run_main(PROGRAM, arguments, _run, _print_help, comm=comm)


def _print_help(arguments: Sequence[str]) -> None:
    """Print the help of the action that the arguments begin with, else of the entire command."""
    action = [word for word in arguments[:1] if word in ACTIONS]
    with contextlib.suppress(SystemExit):
        _parser().parse_args([*action, "--help"])


def _run(comm: Communicator, arguments: Sequence[str]) -> None:
    action, options = comm.on_root(lambda: _parser().parse_command(arguments))
    ACTIONS[action].run(options, comm)


def _open(
    action: str, options: SourceOptions, comm: Communicator, skip_broken: bool
) -> dict[str, Feed]:
    """Return a feed for each split of the source, or one for "all".

    They are read one after the other. Collective.
    """
    from hpcai.comm import WorkGroup
    from hpcai.data.loading import listing
    from hpcai.data.loading.feed import Feed
    from hpcai.data.loading.formats.format import ReadOptions
    from hpcai.data.loading.index import build_splits
    from hpcai.data.loading.loader import memory_limit
    from hpcai.data.loading.storage import Storage

    ranks = WorkGroup(comm)
    limit = memory_limit(options.memory, ranks)
    reading = ReadOptions(
        block_limit=limit // 2,
        columns=tuple(dict.fromkeys(options.columns.split(","))) if options.columns else None,
        context=options.context,
        token_dtype=options.token_dtype,
        skip_broken=skip_broken,
        verify=action == "verify",
    )
    notes = []

    def choose_splits(source: Listing) -> Sequence[str | None]:
        """Return the splits to read; for `inspect`, also note the skipped metadata files."""
        skipped = source.left_out[listing.NOTES]
        if action == "inspect" and skipped:
            notes.append(f"skipped {listing.describe(skipped, listing.NOTES)}")
        return _splits_to_read(options, source)

    places = listing.source_paths(options.source)
    indexes = build_splits(places, reading, Storage(), ranks, choose_splits)
    first_index = next(iter(indexes.values()))
    first_index.left_out += notes
    return {split: Feed(index, ranks, limit, cache=True) for split, index in indexes.items()}


def _splits_to_read(options: SourceOptions, source: Listing) -> Sequence[str | None]:
    """Return the splits that the command reads. None stands for all files as one split."""
    if options.split:
        return [options.split]
    holds_out_test = isinstance(options, ShardOptions) and options.test > 0
    if holds_out_test and len(source.named_splits) == 1:
        return [None]
    if source.named_splits in ([], ["train"]):
        return [None]
    return source.splits


def _inspect(options: SourceOptions, comm: Communicator) -> None:
    for feed in _open("inspect", options, comm, skip_broken=False).values():
        if comm.rank == 0:
            print(*_description(feed), sep="\n  ")


def _description(feed: Feed) -> Iterator[str]:
    """Yield the lines that `hpcai data inspect` prints for one split."""
    index = feed.index
    sizes = [file.size for shard in index.shards for file in shard.files]
    storage = f"cached on {counted(feed.ranks.size, 'rank')}, and shuffled as a whole"
    if not feed.caches:
        window = feed.default_window()
        blocks = max(1, round(len(index.rows) * window / index.samples))
        storage = (
            f"streamed; {counted(window, 'sample')} of {counted(blocks, 'random block')} are "
            "shuffled together"
        )
    yield f"{printable(index.name)}: {counted(index.samples, 'sample')}"
    yield f"files    {index.format.name}, {counted(len(sizes), 'file')}, {format_bytes(sum(sizes))}"
    yield f"blocks   {len(index.rows):,}, the largest of {counted(int(index.rows.max()), 'sample')}"
    limit = format_bytes(feed.memory)
    yield f"memory   about {format_bytes(index.size)}; with {limit} a rank {storage}"
    for column in index.columns[:LISTED]:
        yield f"column   {printable(column.name)}: {column}"
    if len(index.columns) > LISTED:
        yield f"and {counted(len(index.columns) - LISTED, 'more column')}"
    if classes := label_classes(index.columns):
        yield f"classes  {name_list(classes)}"
    yield from index.warnings


def _verify(options: SourceOptions, comm: Communicator) -> None:
    """Decode every sample, and print the broken ones. Raises: DataError if there are any."""
    from hpcai.data.loading.index import count_broken
    from hpcai.data.loading.survey import find_broken

    broken = []
    samples = 0
    for feed in _open("verify", options, comm, skip_broken=True).values():
        broken += feed.index.broken
        broken_parts, _ids = find_broken(feed.index, feed.ranks)
        broken += broken_parts
        samples += feed.index.samples
        if comm.rank == 0:
            for warning in feed.index.left_out:
                log.warn(warning)
    if comm.rank == 0:
        for part in broken[:LISTED]:
            print(printable(f"{part.place}: {part.reason}"))
        if not broken:
            print(f"{printable(options.source)}: {counted(samples, 'sample')}, all intact")
    if broken:
        raise DataError(
            f"{options.source}: expected intact files, but cannot read "
            f"{count_broken(broken, samples)}"
        )


def _shard(options: ShardOptions, comm: Communicator) -> None:
    """Rewrite the source as shards or token files, and print what was written."""
    from hpcai.data.input_files import require_unlisted
    from hpcai.data.loading.survey import drop_broken
    from hpcai.data.loading.writing import write

    feeds = {}
    skipped: list[str] = []
    for split, feed in _open("shard", options, comm, options.skip_broken).items():
        feeds["train" if split == "all" else split] = drop_broken(feed, skipped)
        tokenizing = comm.on_all(functools.partial(_tokenizing, options, feed.index))
    if options.test and [*feeds] != ["train"]:
        raise UsageError(
            f"--test: expected a source without splits, got {name_list([*feeds])}; give --split "
            "train"
        )
    shard = Path(options.folder, "train-00000.npy" if tokenizing else "train-00000.parquet")
    comm.on_root(lambda: require_unlisted([("the shard", shard)], feed.index))
    shard_bytes = int(options.megabytes * 1e6)
    counts = write(
        feeds,
        Path(options.folder),
        shard_bytes,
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


def _tokenizing(options: ShardOptions, index: SourceIndex) -> Tokenizing | None:
    """Return how `shard` turns texts into tokens; None without --tokenizer."""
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
    tokens = text.read_tokenizer(Path(options.tokenizer))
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


class _Action(NamedTuple):
    run: Callable[[Any, Communicator], None]
    help: str
    options: type


ACTIONS = {
    "inspect": _Action(
        _inspect,
        "print a source's samples, columns and size, and how the loader would hold and shuffle it",
        SourceOptions,
    ),
    "verify": _Action(
        _verify,
        "read and decode every sample, and name the broken ones; exit with 1 if there are any",
        SourceOptions,
    ),
    "shard": _Action(
        _shard,
        "rewrite a source as shuffled Parquet shards, or its texts as token files",
        ShardOptions,
    ),
    "tokenizer": _Action(
        bpe.run,
        "train a byte-level BPE tokenizer on text files, or on a column of texts",
        bpe.TokenizerOptions,
    ),
}


def _parser() -> Parser[Any]:
    parser: Parser[Any] = Parser(PROGRAM, __doc__)
    parser.add_encrypt()
    for name, action in ACTIONS.items():
        parser.add_command(name, action.help, action.options, metavar="ACTION").add_encrypt()
    return parser


if __name__ == "__main__":
    sys.exit(main())
