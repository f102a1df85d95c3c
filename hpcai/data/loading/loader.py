"""The loader that programs use: its arguments, its position, and its state."""

from __future__ import annotations

import contextlib
import functools
import operator
import threading
import warnings
import weakref
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any, TypedDict

from hpcai.comm import Communicator, WorkGroup, job, same_values
from hpcai.common.arguments import integer, number, one_of, require
from hpcai.common.text import counted, format_bytes, parse_bytes, short_repr
from hpcai.common.xp import Array
from hpcai.data import sharding, transforms
from hpcai.data.loading import index as indexing
from hpcai.data.loading import listing, splits
from hpcai.data.loading.batches import Decoded, Decoder, UserFunction
from hpcai.data.loading.columns import label_classes
from hpcai.data.loading.feed import Feed
from hpcai.data.loading.formats.format import AS_XARRAY, DEFAULT_FILLS, LISTINGS, ReadOptions
from hpcai.data.loading.formats.named_arrays import NamedArrays
from hpcai.data.loading.index import Broken, describe_broken
from hpcai.data.loading.order import MAX_EPOCH
from hpcai.data.loading.storage import Storage
from hpcai.data.source import BatchDivision
from hpcai.errors import DataError, UsageError

STATE_FORMAT = 1
MAX_BATCH = 2**31 - 1
MAX_CONTEXT = 1 << 24
MAX_WORKERS = 256
MAX_SEED = 2**64 - 1
MIN_MEMORY = 1 << 16
MIN_DEFAULT_MEMORY = 32 << 20
"""A loader's limit if other loaders use all of the default limit."""

_defaults: weakref.WeakKeyDictionary[Loader, int] = weakref.WeakKeyDictionary()
"""The live loaders that share the default memory limit, each with that limit at its creation."""
_defaults_lock = threading.Lock()


def loader(
    source: Any,
    batch: int,
    comm: Any = None,
    seed: int = 0,
    *,
    columns: Sequence[str] | None = None,
    ignore: Sequence[str] = (),
    split: str | None = None,
    shuffle: bool | int = True,
    transform: Any = (),
    drop_last: bool = False,
    memory: int | str | None = None,
    cache: bool = True,
    workers: int = 2,
    skip_broken: bool = False,
    context: int | None = None,
    token_dtype: str | None = None,
    image_mode: str | None = "RGB",
    timeout: float = 30.0,
    fill_values: str | None = None,
) -> Loader:
    """Return the batches of a data set in files, for any training loop.

    Collective; all ranks give the same arguments.

    Args:
        source: a folder, a file, a pattern or a URL, or a list of these. The files are Parquet,
            Arrow, JSON lines, WebDataset's tar, Mosaic's MDS, images, sounds, HDF5, NetCDF, Zarr,
            .npy arrays or tokens.
        batch: the number of samples in a global batch. Each rank gets its share.
        comm: the ranks that share the batches, as for `hpcai.fit`.
        seed: with the epoch it decides the order and the random transforms.
        columns: the columns to read; by default all.
        ignore: columns not to read.
        split: "train", "validation" or "test" for the files or the folder of that name; "other" for
            the rest; or "all".
        shuffle: True shuffles the full set if it is cached, else windows of about 256 MB. A number
            shuffles about that many samples together on any machine. False keeps the order of the
            files.
        transform: transforms of hpcai.data.transforms or functions f(sample, rng), one or a list.
        drop_last: whether to leave out the last batch of an epoch if it is smaller.
        memory: the bytes that each rank may use, as a number or as "2GB"; by default its share of
            half of its node's free memory, less what its other loaders use of that.
        cache: whether to keep all samples if they fit into the memory of all ranks together.
        workers: the threads of each rank that decode and transform ahead; with 0 the caller does.
        skip_broken: whether to leave out broken files and samples with a warning, in place of an
            error.
        context: for token files, the tokens of a sample; its column "tokens" has one more, as the
            last target.
        token_dtype: for .bin files without a header, such as "uint16".
        image_mode: "RGB", "L" (gray), "RGBA", or None for the mode of each file.
        timeout: the seconds for one request to a URL, which is tried 6 times.
        fill_values: "xarray" masks the fill values of HDF5, NetCDF and Zarr only where xarray does.
    Raises: UsageError, DataError, on all ranks.
    """
    ranks = _ranks_of(comm)

    def check_arguments() -> dict[str, Any]:
        """Validate the arguments, and return those that all ranks must give alike."""
        require(
            batch=(batch, integer(1, MAX_BATCH)),
            workers=(workers, integer(0, MAX_WORKERS)),
            timeout=(timeout, number(above=0, max=86400)),
            drop_last=(drop_last, one_of(False, True)),
            cache=(cache, one_of(False, True)),
            skip_broken=(skip_broken, one_of(False, True)),
            seed=(seed, integer(0, MAX_SEED)),
            split=(split, one_of(None, *dict.fromkeys((*splits.CHOICES, *splits.SPLITS)))),
            fill_values=(fill_values, one_of(None, AS_XARRAY)),
            image_mode=(image_mode, one_of("RGB", "L", "RGBA", None)),
            token_dtype=(token_dtype, one_of(None, "uint8", "uint16", "uint32", "int32", "int64")),
        )
        if not isinstance(shuffle, bool):
            require(shuffle=(shuffle, integer(min=1)))
        if context is not None:
            require(context=(context, integer(1, MAX_CONTEXT)))
        return {
            "source": sorted(listing.source_paths(source)),
            "seed": seed,
            "columns": _column_names(columns),
            "ignore": _column_names(ignore or None),
            "shuffle": str(shuffle),
            "the number of transforms": len(_transform_list(transform)),
            "memory": _parse_bytes(memory),
            "batch": batch,
            "split": split,
            "drop_last": drop_last,
            "cache": cache,
            "workers": workers,
            "context": context,
            "skip_broken": skip_broken,
            "fill_values": fill_values,
        }

    arguments = ranks.on_all(check_arguments)
    same_values.require(ranks, arguments, "the loader divides the samples among the ranks itself")
    limit = memory_limit(memory, ranks)
    options = ReadOptions(
        block_limit=limit // 2,
        columns=arguments["columns"],
        split=split,
        context=context and int(context),
        token_dtype=token_dtype,
        image_mode=image_mode,
        skip_broken=bool(skip_broken),
        ignore=arguments["ignore"] or (),
        fills=fill_values or DEFAULT_FILLS,
    )
    index = indexing.build(listing.source_paths(source), options, Storage(timeout), ranks)
    feed_memory = _unclaimed_memory(limit, ranks) if memory is None else limit
    feed = Feed(index, ranks, feed_memory, cache)
    window = feed.default_window() if shuffle is True else min(int(shuffle), index.samples)
    if drop_last and batch > index.samples:
        raise UsageError(
            f"drop_last=True would drop every sample: batch={batch}, but the dataset has only "
            f"{counted(index.samples, 'sample')}; use a smaller batch, or drop_last=False"
        )
    decoder = Decoder(index, _transform_list(transform))
    if ranks.rank == 0:
        for warning in index.warnings:
            warnings.warn(warning, stacklevel=2)
    result = Loader(feed, decoder, int(batch), int(seed), window, bool(drop_last), int(workers))
    if memory is None:
        with _defaults_lock:
            _defaults[result] = limit
    return result


def _unclaimed_memory(default: int, ranks: WorkGroup) -> int:
    """Return the part of the default limit that this process's other loaders leave. Collective."""
    with _defaults_lock:
        others = dict(_defaults)
    # The default follows the free memory, which the other loaders' samples have lowered already.
    total = max([default, *others.values()])
    free = total - sum(other.feed.needed_bytes(other.window) for other in others)
    return ranks.allreduce_object(min(default, max(free, MIN_DEFAULT_MEMORY)), min)


def memory_limit(memory: int | str | None, ranks: WorkGroup) -> int:
    """Return the bytes that each rank may use; see `loader`. Collective. Raises: UsageError."""
    return _parse_bytes(memory) or memory_of(None, ranks.memory_per_rank())


def memory_of(memory: int | str | None, free_bytes: int) -> int:
    """As `memory_limit`, for a rank with this share of its node's free memory."""
    return _parse_bytes(memory) or max(MIN_MEMORY, free_bytes // 2)


def _ranks_of(comm: Any) -> WorkGroup:
    """Return the ranks for a `comm` argument.

    Raises: LaunchError under torchrun without `comm`, where each process would get all samples.
    """
    if isinstance(comm, WorkGroup):
        return comm
    return WorkGroup(job.default(comm))


def _transform_list(transform: Any) -> list[transforms.Transform]:
    """Return the `transform` argument as a list of transforms, wrapping plain functions."""
    if transform is None:
        return []
    # A Transform is itself a NamedTuple, hence the exact type.
    is_sequence = isinstance(transform, list) or type(transform) is tuple
    members = transform if is_sequence else [transform]
    steps = []
    for member in members:
        if not isinstance(member, transforms.Transform):
            member = UserFunction(*transforms.per_sample(member))
        steps.append(member)
    return steps


def _column_names(columns: Any) -> tuple[str, ...] | None:
    """Return a name or a list of names as a tuple without duplicates. Raises: UsageError."""
    if columns is None:
        return None
    names = [columns] if isinstance(columns, str) else columns
    is_list = isinstance(names, (list, tuple))
    if not (is_list and names and all(isinstance(name, str) for name in names)):
        raise UsageError(f"columns: expected a list of names, got {short_repr(columns)}")
    return tuple(dict.fromkeys(names))


def _parse_bytes(memory: Any) -> int | None:
    """Return a size in bytes. Raises: UsageError.

    >>> _parse_bytes("2GB"), _parse_bytes("1.5 MiB"), _parse_bytes(2e9)
    (2000000000, 1572864, 2000000000)
    """
    if memory is None:
        return None
    if (size := parse_bytes(str(memory))) >= MIN_MEMORY:
        return size
    raise UsageError(
        f"memory: expected at least {MIN_MEMORY:,} bytes, as a number or as in '2GB', got "
        f"{short_repr(memory)}"
    )


class OrderState(TypedDict):
    """An order of samples, and how many of them all ranks have consumed in this epoch."""

    format: int
    seed: int
    epoch: int
    position: int
    window: int
    samples: int


class LoaderState(OrderState):
    """The result of `Loader.state`. It also identifies the files, and their contents."""

    files: str
    digest: str


class Loader:
    """The result of `loader`. A loop over it continues from its position to the end of that epoch.

    Each item is this rank's share of a global batch: a dict of numpy arrays by column, which the
    program may change. The shares differ by one sample at most, and may be empty. Texts, objects
    and arrays of different shapes come as 1-d object arrays. Iterating is collective: all ranks
    take the same number of batches.

    Attributes:
        batch: the number of samples in a full global batch.
        seed: decides the order.
        epoch: the number of epochs that have ended. An epoch ends when a loop leaves its last
            batch.
        position: the number of samples of this epoch that all ranks together have got.
        window: about the number of samples that are shuffled together; 0 for none.
        last_batch: the number of samples in the latest global batch, by which to divide a sum over
            samples.
    """

    def __init__(
        self,
        feed: Feed,
        decoder: Decoder,
        batch: int,
        seed: int,
        window: int,
        drop_last: bool,
        workers: int,
    ):
        self.feed = feed
        self.decoder = decoder
        self.drop_last = drop_last
        self.workers = workers
        self.batch = batch
        self.seed = seed
        self.window = window
        self.epoch = self.position = self.last_batch = 0
        self._batches: Generator[Decoded] | None = None
        self._broken_samples: dict[int, Broken] = {}
        self._reported = len(feed.index.broken)
        """The number of broken parts that the user has been warned of."""
        self._yielded_last = False

    @property
    def samples(self) -> int:
        """The number of samples in the data set."""
        return self.feed.index.samples

    @property
    def columns(self) -> dict[str, str]:
        """The columns, each with a description such as "float32 (28, 28)"."""
        return {column.name: str(column) for column in self.feed.index.columns}

    @property
    def classes(self) -> list[str]:
        """The class names of the integer labels, if the source has any, as image folders do.

        Of several columns with classes, the one named label counts, else y, target, cls or labels,
        else the first.
        """
        return label_classes(self.feed.index.columns)

    @property
    def cached(self) -> bool:
        """Whether the ranks keep all samples in memory, so that they read storage only once."""
        return self.feed.caches

    @property
    def broken(self) -> list[tuple[str, str, int | None]]:
        """With skip_broken, the parts that were left out so far: (place, reason, samples).

        The count is None for a file whose damage hides it. Samples that other ranks could not
        decode are added at the end of an epoch.
        """
        broken = list(self.feed.index.broken)
        for by_sample in (self.feed.broken, self._broken_samples):
            broken += [by_sample[sample] for sample in sorted(by_sample)]
        return [*broken]

    def __len__(self) -> int:
        """Return the number of batches in a full epoch."""
        if self.drop_last:
            return self.samples // self.batch
        return sharding.steps_per_epoch(self.samples, self.batch)

    def __repr__(self) -> str:
        index = self.feed.index
        mode = "cached" if self.cached else "streamed"
        return (
            f"<Loader of {index.name}: {counted(self.samples, 'sample')}, "
            f"{format_bytes(index.size)}, {mode}, epoch {self.epoch}, position {self.position:,}>"
        )

    def __iter__(self) -> Iterator[dict[str, Array]]:
        """Yield this rank's share of each remaining batch of the epoch.

        Raises: DataError, and the errors of transforms.
        """
        if self._yielded_last:
            self._seek(self.epoch + 1, 0)
        epoch = self.epoch
        try:
            while self.epoch == epoch and self.remaining():
                yield self._next()
            if self.epoch == epoch:
                self._seek(epoch + 1, 0)
        finally:
            if self._yielded_last and self.epoch == epoch:
                # The caller stopped after the last batch, as islice and zip do.
                self._seek(epoch + 1, 0)

    def endless(self) -> Iterator[dict[str, Array]]:
        """Return an iterator that cycles through the epochs, for calling `next` in each step.

        Unlike a generator it survives an error, so it still works on the ranks that remain after
        `Run.repeat` has recovered from a failure.
        """
        return iter(self._next_of_any_epoch, None)  # a batch is never None, so this never ends

    def _next_of_any_epoch(self) -> dict[str, Array]:
        if not self.remaining():
            self._seek(self.epoch + 1, 0)
        batch = self._next()
        if self._yielded_last:
            self._seek(self.epoch + 1, 0)
        return batch

    def remaining(self) -> int:
        """Return the number of samples that this epoch has yet to yield."""
        rest = self.samples - self.position
        if self.drop_last:
            return rest - rest % self.batch
        return rest

    def _next(self) -> dict[str, Array]:
        """Return this rank's share of the next batch, and advance the position."""
        if self._batches is None:
            ranks = self.feed.ranks
            division = BatchDivision(self.batch, self.seed, ranks.size)
            shares = self.feed.shares(
                self.seed,
                self.epoch,
                self.window,
                self.position,
                self.position + self.remaining(),
                self.batch,
                functools.partial(division.bounds, ranks.rank),
                self.decoder.is_slow,
            )
            self._batches = self.decoder.ahead(shares, self.seed, self.epoch, self.workers)
        try:
            decoded = next(self._batches)
        except BaseException:
            self._close()  # the position has not moved, so another loop tries the same batch again
            raise
        self.position += decoded.total
        self.last_batch = decoded.total
        self._broken_samples.update(decoded.broken)
        if not self.remaining():
            self._yielded_last = True
            self._report_broken()
        return decoded.values

    def _report_broken(self) -> None:
        """With skip_broken, warn on rank 0 if this epoch found more broken parts. Collective."""
        if not self.feed.index.format.options.skip_broken:
            return
        ranks = self.feed.ranks
        if self.decoder.media:
            self._broken_samples = ranks.allreduce_object(self._broken_samples, operator.or_)
        broken = self.broken
        has_new = len(broken) > self._reported
        self._reported = len(broken)
        if has_new and ranks.rank == 0:
            warnings.warn(describe_broken(broken, self.samples), stacklevel=4)

    def _close(self) -> None:
        if self._batches is not None:
            self._batches.close()
        self._batches = None

    def _seek(self, epoch: int, position: int) -> None:
        self._close()
        self.epoch = epoch
        self.position = position
        self._yielded_last = False

    def set_epoch(self, epoch: int) -> None:
        """Go to the start of an epoch, unless the loader is already in it, as after a resume.

        All ranks must call this.
        """
        require(epoch=(epoch, integer(0, MAX_EPOCH)))
        if epoch != self.epoch:
            self._seek(int(epoch), 0)

    def state(self) -> LoaderState:
        """Return the position after the latest batch, as a small JSON value.

        It is the same on all ranks. Not collective.
        """
        return {
            "format": STATE_FORMAT,
            "seed": self.seed,
            "epoch": self.epoch,
            "position": self.position,
            "window": self.window,
            "samples": self.samples,
            "files": self.feed.index.fingerprint,
            "digest": self.feed.index.digest,
        }

    def from_state(self, state: Mapping[str, Any]) -> Loader:
        """Continue with the sample that was next when `state` was taken, and return this loader.

        Collective. The number of ranks and the batch size may have changed since. The state's seed
        and window replace the loader's.

        Raises: UsageError for a value that is not a state, or that differs between ranks; DataError
            for the state of other files.
        """
        ranks = self.feed.ranks
        files = str(state.get("files", "")) if isinstance(state, Mapping) else ""
        self.find_files(ranks.broadcast_object(files), ranks)
        position = ranks.on_all(lambda: self.position_in(state))
        same_values.require(ranks, {"state": position})
        self.go_to(position)
        return self

    def index_by(self, ranks: WorkGroup, **rules: Any) -> indexing.SourceIndex:
        """Return the source's index with these fields of ReadOptions. Collective over `ranks`."""
        index = self.feed.index
        options = index.format.options._replace(**rules)
        if options == index.format.options:
            return index
        return indexing.build(index.places, options, index.format.storage, ranks)

    def find_files(self, fingerprint: str, ranks: WorkGroup) -> None:
        """Take the files and order of a state, if one of LISTINGS gives them. As `index_by`."""
        for rule in LISTINGS:
            if fingerprint in ("", self.feed.index.fingerprint):
                return
            with contextlib.suppress(DataError, UsageError):
                index = self.index_by(ranks, listing=rule)
                if index.fingerprint == fingerprint:
                    self._take(index)

    def take_fill_rule(self, rule: str) -> list[str]:
        """Find missing values by a rule of fills.py, and return the new warnings. Collective."""
        before = self.feed.index
        if isinstance(before.format, NamedArrays):
            self._take(self.index_by(self.feed.ranks, fills=rule))
        return [text for text in self.feed.index.warnings if text not in before.warnings]

    def _take(self, index: indexing.SourceIndex) -> None:
        if index is not self.feed.index:
            self._close()
            self.feed = self.feed.replace(index, self.feed.ranks)
            self.decoder = Decoder(index, self.decoder.steps)
            self._broken_samples = {}

    def go_to(self, position: dict[str, int]) -> None:
        """Continue from a result of `position_in`, the same on all ranks. Not collective."""
        self.seed = position["seed"]
        self.window = position["window"]
        self._seek(position["epoch"], position["position"])

    def rebind(self, comm: Communicator) -> None:
        """Share the remaining batches among other ranks, which read the samples again.

        Not collective.
        """
        feed = self.feed.replace(self.feed.index, WorkGroup(comm))
        feed.broken = self.feed.broken
        self._close()
        self.feed = feed

    def position_in(self, state: Any) -> dict[str, int]:
        """Return seed, epoch, position and window of a state. Not collective.

        Raises: as `from_state`.
        """
        current = self.state()
        required_keys = current.keys() - {"digest"}
        has_format = isinstance(state, Mapping) and state.get("format") == STATE_FORMAT
        if not (has_format and state.keys() >= required_keys):
            raise UsageError(
                f"expected the result of Loader.state(), of format {STATE_FORMAT}, got "
                f"{short_repr(state)}"
            )
        require(samples=(state["samples"], integer(min=0)))
        is_same_count = state["samples"] == self.samples
        if not is_same_count or state["files"] != current["files"]:
            saved = "other names or sizes" if is_same_count else counted(state["samples"], "sample")
            raise DataError(
                f"{self.feed.index.name}: the files changed after the loader's state was saved: "
                f"they had {saved}, and now have {counted(self.samples, 'sample')}; restore the "
                "files, or begin a new epoch with set_epoch"
            )
        if state.get("digest", current["digest"]) != current["digest"]:  # the digest is optional
            raise DataError(
                f"{self.feed.index.name}: the files changed after the loader's state was saved: "
                "same names, different content; restore the files, or begin a new epoch with "
                "set_epoch"
            )
        limits = {
            "seed": MAX_SEED,
            "epoch": MAX_EPOCH,
            "position": self.samples,
            "window": self.samples,
        }
        for name, limit in limits.items():
            require(**{f"the state's {name}": (state[name], integer(0, limit))})
        return {name: int(state[name]) for name in limits}
