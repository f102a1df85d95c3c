"""Writes shards whose images do not fit into memory, a piece at a time, while the ranks wait.

The files have the same bytes as those of whole images. A header comes first and has the checksums
of all runs, and an object store cannot seek. So the ranks copy each piece twice: for the checksums,
and to write it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from hpcai.checkpoint import boxes, shards
from hpcai.checkpoint.contents import Shard
from hpcai.checkpoint.image import ShardImage
from hpcai.checkpoint.shards import StoredRun
from hpcai.checkpoint.storage import Store
from hpcai.comm import Communicator

PIECE_BYTES = 1 << 25


def image_fits(nbytes: int, free_bytes: int) -> bool:
    """Return whether a node should hold an image, if so much memory is free beside the steps."""
    return nbytes <= max(PIECE_BYTES, free_bytes // 2)


def write(
    comm: Communicator,
    store: Store,
    name: str,
    image: ShardImage | None,
    copy_piece: Callable[[int], None],
) -> Shard | None:
    """Write the files of the checkpoint `name`; return the entry of this rank's file. Collective.

    Args:
        image: this rank's file, if it has one, with memory for one piece.
        copy_piece: fills the piece that begins at this byte of each file. Collective.
    Raises: OSError, on all ranks.
    """
    nbytes = 0 if image is None else image.plan.nbytes
    longest = comm.allreduce_object(nbytes, max)
    memory = memoryview(b"") if image is None else image.memory.data

    def pieces() -> Iterator[tuple[int, memoryview]]:
        for start in range(0, longest, PIECE_BYTES):
            copy_piece(start)
            yield start, memory[: min(PIECE_BYTES, max(0, nbytes - start))]

    runs = _with_checksums(comm, [] if image is None else image.plan.runs, pieces())
    header = shards.header(runs) if runs else b""
    with contextlib.ExitStack() as file:

        def open_file() -> Callable[[memoryview], object]:
            return len if image is None else file.enter_context(store.writing(name, image.file))

        append = comm.on_all(open_file, slow=True)
        for start, piece in pieces():
            if of_header := header[start : start + len(piece)]:
                piece[: len(of_header)] = of_header
            comm.on_all(partial(append, piece), slow=True)
        comm.on_all(file.close, slow=True)
    if image is None:
        return None
    return image.plan.describe(image.file)._replace(header_checksum=shards.checksum(header))


def _with_checksums(
    comm: Communicator, runs: Sequence[StoredRun], pieces: Iterator[tuple[int, memoryview]]
) -> list[StoredRun]:
    """Return the runs with the checksums of their bytes. Collective."""
    done: list[StoredRun] = []
    digest = shards.running_checksum()
    for start, piece in pieces:
        while len(done) < len(runs):
            run = runs[len(done)]
            span = slice(run.at - start, run.at + run.nbytes - start)
            digest.update(piece[boxes.overlap(span, slice(0, len(piece)))])
            if span.stop > len(piece):
                break
            done.append(run._replace(checksum=digest.hexdigest()))
            digest.reset()
        comm.barrier()  # before the next piece overwrites this one
    return done
