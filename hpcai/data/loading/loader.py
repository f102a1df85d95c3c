"""The loader that programs use: its arguments, its position, and its state."""

from __future__ import annotations

import operator
import os
import re
import threading
import warnings
import weakref
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any

from hpcai.comm import job, sameness
from hpcai.comm.communicator import Communicator
from hpcai.core.arguments import integer, number, one_of, require
from hpcai.core.text import counted, in_bytes, short_repr
from hpcai.core.xp import Array
from hpcai.data import sharding, transforms
from hpcai.data.loading import index as indexing
from hpcai.data.loading import listing, media, splits
from hpcai.data.loading.batches import Decoded, Decoder, OwnFunction
from hpcai.data.loading.feed import Cut, Feed
from hpcai.data.loading.formats.format import ReadOptions
from hpcai.data.loading.index import Broken, describe_broken
from hpcai.data.loading.order import MAX_EPOCH
from hpcai.data.loading.ranks import CommunicatorRanks, LoaderRanks
from hpcai.data.loading.storage import Storage
from hpcai.errors import DataError, UsageError

STATE_FORMAT = 1
MAX_BATCH = 2**31 - 1
MAX_CONTEXT = 1 << 24
MAX_WORKERS = 256
MAX_SEED = 2**64 - 1
MIN_MEMORY = 1 << 16
MIN_DEFAULT_MEMORY = 32 << 20
"""What a loader gets if others use all of the default limit."""

_defaults: weakref.WeakKeyDictionary[Loader, int] = weakref.WeakKeyDictionary()
"""The living loaders that share the default limit, each with the default at its start."""
_defaults_lock = threading.Lock()

_SIZE = re.compile(r"\s*(\d{1,15}(?:\.\d+)?)\s*(?:([kmgt])(i?))?b?\s*", re.IGNORECASE)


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
) -> Loader:
    """Return the batches of a data set in files, for any training loop.

    Collective; all ranks give the same arguments.

    Args:
        source: a folder, a file, a pattern or a URL, or a list of these. The files are Parquet,
            Arrow, JSON lines, WebDataset's tar, Mosaic's MDS, images, sounds, .npy arrays or
            tokens.
        batch: the number of samples in a global batch. Each rank gets its share.
        comm: the ranks that share the batches, as for `hpcai.fit`.
        seed: with the epoch it decides the order and the random transforms.
        columns: the columns to read; by default all.
        ignore: columns not to read.
        split: "train", "validation" or "test" for the files or the folder of that name; "other" for
            the rest; or "all".
        shuffle: True shuffles the whole set if it is cached, else windows of about 256 MB. A number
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
        image_mode: "RGB", "L" (grey), "RGBA", or None for the mode of each file.
        timeout: the seconds for one request to a URL, which is tried 6 times.
    Raises: UsageError, DataError, on all ranks.
    """
    ranks = _ranks_of(comm)

    def checked() -> dict[str, Any]:
        require(
            batch=(batch, integer(1, MAX_BATCH)),
            workers=(workers, integer(0, MAX_WORKERS)),
            timeout=(timeout, number(above=0, max=86400)),
        )
        for name, value in (
            ("drop_last", drop_last),
            ("cache", cache),
            ("skip_broken", skip_broken),
        ):
            require(**{name: (value, one_of(False, True))})
        require(seed=(seed, integer(0, MAX_SEED)))
        require(
            split=(split, one_of(None, *dict.fromkeys((*splits.CHOICES, *splits.SPLITS)))),
            image_mode=(image_mode, one_of("RGB", "L", "RGBA", None)),
        )
        require(
            token_dtype=(token_dtype, one_of(None, "uint8", "uint16", "uint32", "int32", "int64"))
        )
        if not isinstance(shuffle, bool):
            require(shuffle=(shuffle, integer(min=1)))
        if context is not None:
            require(context=(context, integer(1, MAX_CONTEXT)))
        return {
            "source": sorted(listing.places_of(source)),
            "seed": seed,
            "columns": _names(columns),
            "ignore": _names(ignore or None),
            "shuffle": str(shuffle),
            "the number of transforms": len(_steps(transform)),
            "memory": _bytes(memory),
            "batch": batch,
            "split": split,
            "drop_last": drop_last,
            "cache": cache,
            "workers": workers,
            "context": context,
            "skip_broken": skip_broken,
        }

    sameness.require(
        ranks, ranks.on_all(checked), "the loader divides the samples among the ranks itself"
    )
    limit = memory_limit(memory, ranks)
    options = ReadOptions(
        limit // 2,
        _names(columns),
        split,
        context and int(context),
        token_dtype,
        image_mode,
        bool(skip_broken),
        _names(ignore or None) or (),
    )
    index = indexing.build(listing.places_of(source), options, Storage(timeout), ranks)
    feed = Feed(index, ranks, _unclaimed(limit, ranks) if memory is None else limit, cache)
    window = feed.default_window() if shuffle is True else min(int(shuffle), feed.index.samples)
    if drop_last and batch > feed.index.samples:
        raise UsageError(
            "with drop_last expected a batch of at most the "
            f"{counted(feed.index.samples, 'sample')}, got {batch:,}"
        )
    ranks.on_all(lambda: media.require_for(feed.index.columns))
    decoder = Decoder(feed.index, _steps(transform))
    for warning in feed.index.warnings if ranks.rank == 0 else ():
        warnings.warn(warning, stacklevel=2)
    result = Loader(feed, decoder, int(batch), int(seed), window, bool(drop_last), int(workers))
    if memory is None:
        with _defaults_lock:
            _defaults[result] = limit
    return result


def _unclaimed(default: int, ranks: LoaderRanks) -> int:
    """Return the part of the default limit that this process's other loaders leave. Collective."""
    with _defaults_lock:
        others = dict(_defaults)
    # their samples have lowered the free memory since
    whole_limit = max([default, *others.values()])
    left = whole_limit - sum(other.feed.needed_bytes(other.window) for other in others)
    return ranks.allreduce_object(min(default, max(left, MIN_DEFAULT_MEMORY)), min)


def memory_limit(memory: int | str | None, ranks: LoaderRanks) -> int:
    """Return the bytes that each rank may use; see `loader`. Collective. Raises: UsageError."""
    return _bytes(memory) or max(MIN_MEMORY, ranks.memory_per_rank() // 2)


def _ranks_of(comm: Any) -> LoaderRanks:
    if isinstance(comm, LoaderRanks):
        return comm
    communicator = job.default(comm)
    stated = os.environ.get("WORLD_SIZE", "1")
    if (
        comm is None
        and communicator.size == 1
        and "RANK" in os.environ
        and stated.isdecimal()
        and int(stated) > 1
    ):
        raise UsageError(
            f"expected ranks of MPI, got 1 of the {stated} that $WORLD_SIZE names, so each would "
            "get all samples; under torchrun give comm=hpcai.torch.data.ranks()"
        )
    return CommunicatorRanks(communicator)


def _steps(transform: Any) -> list[transforms.Transform]:
    """Return the transforms.

    A plain function may draw random numbers, but is not known to be for training only.
    """
    members = (
        transform
        if isinstance(transform, list) or type(transform) is tuple
        else []
        if transform is None
        else [transform]
    )
    return [
        member
        if isinstance(member, transforms.Transform)
        else OwnFunction(*transforms.per_sample(member))
        for member in members
    ]


def _names(columns: Any) -> tuple[str, ...] | None:
    names = [columns] if isinstance(columns, str) else columns
    if columns is not None and not (
        isinstance(names, (list, tuple)) and names and all(isinstance(n, str) for n in names)
    ):
        raise UsageError(f"columns: expected a list of names, got {short_repr(columns)}")
    return None if columns is None else tuple(dict.fromkeys(names))


def _bytes(memory: Any) -> int | None:
    """Return a size in bytes. Raises: UsageError.

    >>> _bytes("2GB"), _bytes("1.5 MiB"), _bytes(2e9)
    (2000000000, 1572864, 2000000000)
    """
    if memory is None:
        return None
    if match := _SIZE.fullmatch(str(memory)):
        size = int(
            float(match[1])
            * (1024 if match[3] else 1000) ** " kmgt".index((match[2] or " ").lower())
        )
        if size >= MIN_MEMORY:
            return size
    raise UsageError(
        f"memory: expected at least {MIN_MEMORY:,} bytes, as a number or as in '2GB', got "
        f"{short_repr(memory)}"
    )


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
        self._gave_last = False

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
        """The names that the labels' numbers stand for, if the source has such names, as a folder
        of images does.
        """
        return next(([*column.classes] for column in self.feed.index.columns if column.classes), [])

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
        parts = (self.feed.broken, self._broken_samples)
        return [*self.feed.index.broken, *(part[key] for part in parts for key in sorted(part))]

    def __len__(self) -> int:
        """Return the number of batches in a whole epoch."""
        return (
            self.samples // self.batch
            if self.drop_last
            else sharding.steps_per_epoch(self.samples, self.batch)
        )

    def __repr__(self) -> str:
        index = self.feed.index
        return (
            f"<Loader of {index.name}: {counted(self.samples, 'sample')}, {in_bytes(index.size)}, "
            f"{'cached' if self.cached else 'streamed'}, epoch {self.epoch}, position "
            f"{self.position:,}>"
        )

    def __iter__(self) -> Iterator[dict[str, Array]]:
        """Yield this rank's share of each remaining batch of the epoch.

        Raises: DataError, and the errors of transforms.
        """
        if self._gave_last:
            self._move(self.epoch + 1, 0)
        epoch = self.epoch
        try:
            while self.epoch == epoch and self._remaining():
                yield self._next()
            if self.epoch == epoch:
                self._move(epoch + 1, 0)
        finally:
            if self._gave_last and self.epoch == epoch:
                # as where islice or zip never asks for more
                self._move(epoch + 1, 0)

    def endless(self) -> Iterator[dict[str, Array]]:
        """Return an iterator over the batches of one epoch after the other, for `next` in each
        step.

        Unlike a generator it goes on after an error, so it also serves the ranks that `Run.repeat`
        has left after a failure.
        """
        return iter(self._next_of_any_epoch, None)

    def _next_of_any_epoch(self) -> dict[str, Array]:
        if not self._remaining():
            self._move(self.epoch + 1, 0)
        batch = self._next()
        if self._gave_last:
            self._move(self.epoch + 1, 0)
        return batch

    def _remaining(self) -> int:
        """Return the number of samples that this epoch has yet to give."""
        rest = self.samples - self.position
        return rest - rest % self.batch * self.drop_last

    def _next(self) -> dict[str, Array]:
        self._batches = self._batches or self._from_position(self._own_share)
        try:
            decoded = next(self._batches)
        except BaseException:
            self._close()  # the position has not moved, so another loop tries the same batch again
            raise
        self.position = self.position + decoded.total
        self.last_batch = decoded.total
        self._broken_samples.update(decoded.broken)
        if not self._remaining():
            self._gave_last = True
            self._report_broken()
        return decoded.values

    def _own_share(self, total: int) -> tuple[int, int]:
        rank = self.feed.ranks.rank
        size = self.feed.ranks.size
        return sharding.shard_start(total, rank, size), sharding.shard_start(total, rank + 1, size)

    def _from_position(self, cut: Cut) -> Generator[Decoded]:
        stop = self.position + self._remaining()
        shares = self.feed.shares(
            self.seed,
            self.epoch,
            self.window,
            self.position,
            stop,
            self.batch,
            cut,
            self.decoder.is_slow,
        )
        return self.decoder.ahead(shares, self.seed, self.epoch, self.workers)

    def _report_broken(self) -> None:
        if self.feed.index.format.options.skip_broken:
            if self.decoder.media:
                self._broken_samples = self.feed.ranks.allreduce_object(
                    self._broken_samples, operator.or_
                )
            broken = self.broken
            reported = self._reported
            self._reported = len(broken)
            if len(broken) > reported and self.feed.ranks.rank == 0:
                warnings.warn(describe_broken(broken, self.samples), stacklevel=4)

    def _close(self) -> None:
        if self._batches is not None:
            self._batches.close()
        self._batches = None

    def _move(self, epoch: int, position: int) -> None:
        self._close()
        self.epoch = epoch
        self.position = position
        self._gave_last = False

    def set_epoch(self, epoch: int) -> None:
        """Go to the start of an epoch, unless the loader is in that epoch already, as after a
        resume.

        All ranks call this.
        """
        require(epoch=(epoch, integer(0, MAX_EPOCH)))
        if epoch != self.epoch:
            self._move(int(epoch), 0)

    def state(self) -> dict[str, Any]:
        """Return the position after the latest batch, as a small JSON value that is the same on all
        ranks.

        Not collective.
        """
        place = {
            "seed": self.seed,
            "epoch": self.epoch,
            "position": self.position,
            "window": self.window,
        }
        files = {
            "samples": self.samples,
            "files": self.feed.index.fingerprint,
            "digest": self.feed.index.digest,
        }
        return {"format": STATE_FORMAT} | place | files

    def from_state(self, state: Mapping[str, Any]) -> Loader:
        """Continue with the sample that was next when `state` was taken, and return this loader.

        Collective.

        The ranks and the batch may differ from then. The state's seed and window replace the
        loader's.
        Raises: UsageError for a value that is no state, or that differs between ranks; DataError
            for the state of other files.
        """
        ranks = self.feed.ranks
        own = ranks.on_all(lambda: self.position_in(state))
        sameness.require(ranks, {"state": own})
        self.go_to(own)
        return self

    def go_to(self, position: dict[str, int]) -> None:
        """Continue from a result of `position_in`, which is the same on all ranks. Not collective."""
        self.seed = position["seed"]
        self.window = position["window"]
        self._move(position["epoch"], position["position"])

    def rebind(self, comm: Communicator) -> None:
        """Share the remaining batches among other ranks, which read the samples again.

        Not collective.
        """
        feed = self.feed.replace(self.feed.index, CommunicatorRanks(comm))
        feed.broken = self.feed.broken
        self._close()
        self.feed = feed

    def position_in(self, state: Any) -> dict[str, int]:
        """Return seed, epoch, position and window of a state. Not collective.

        Raises: as `from_state`.
        """
        own = self.state()
        if (
            not isinstance(state, Mapping)
            or state.get("format") != STATE_FORMAT
            or not state.keys() >= own.keys() - {"digest"}
        ):
            raise UsageError(
                f"expected the result of Loader.state(), of format {STATE_FORMAT}, got "
                f"{short_repr(state)}"
            )
        require(samples=(state["samples"], integer(min=0)))
        if (state["samples"], state["files"]) != (own["samples"], own["files"]):
            then = (
                counted(state["samples"], "sample")
                if state["samples"] != own["samples"]
                else "other names or sizes"
            )
            raise DataError(
                f"{self.feed.index.name}: expected the files of the state, with {then}, got "
                f"{counted(self.samples, 'sample')}; restore the files, or begin a new epoch with "
                "set_epoch"
            )
        if state.get("digest", own["digest"]) != own["digest"]:  # older states have none
            raise DataError(
                f"{self.feed.index.name}: expected the files of the state, got other content "
                "under the same names; restore the files, or begin a new epoch with set_epoch"
            )
        limits = {
            "seed": MAX_SEED,
            "epoch": MAX_EPOCH,
            "position": self.samples,
            "window": self.samples,
        }
        require(
            **{
                f"the state's {name}": (state[name], integer(0, most))
                for name, most in limits.items()
            }
        )
        return {name: int(state[name]) for name in limits}
