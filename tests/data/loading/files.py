"""Small data sets in each format. Every sample can be told from its id."""

import io
import json
import struct
import tarfile

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import hpcai
from hpcai.comm import threads
from hpcai.data.__main__ import main
from hpcai.data.loading import reading


def table(ids):
    ids = np.asarray(ids, np.int64)
    return pa.table(
        {
            "id": ids,
            "text": pa.array([text(i) for i in ids.tolist()], pa.string()),
            "list": pa.array([[i] * (i % 3) for i in ids.tolist()], pa.list_(pa.int64())),
        }
    )


def text(i):
    return f"Zürich {i}" if i % 7 else None


def check(batch):
    """Return the ids of a batch of `table`, whose other columns must belong to them."""
    ids = batch["id"].tolist()
    assert batch["text"].tolist() == [text(i) for i in ids]
    assert [cell.tolist() for cell in batch["list"]] == [[i] * (i % 3) for i in ids]
    return ids


def parquet(folder, lengths, group=20):
    folder.mkdir(parents=True, exist_ok=True)
    for number, ids in enumerate(np.split(np.arange(sum(lengths)), np.cumsum(lengths)[:-1])):
        pq.write_table(table(ids), folder / f"part-{number:03d}.parquet", row_group_size=group)
    return folder


def tar(path, members, mode="w"):
    with tarfile.open(path, mode) as archive:
        for name, content in members:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


def mds(folder, encodings, shards, compression=None):
    """shards: for each a list of samples, each a list of encoded cells.

    encodings: {column: (encoding, size or None)}.
    """
    entries = []
    for number, samples in enumerate(shards):
        sizes = [size for _, size in encodings.values()]
        rows = [
            b"".join(
                struct.pack("<I", len(cell))
                for cell, size in zip(cells, sizes, strict=True)
                if not size
            )
            + b"".join(cells)
            for cells in samples
        ]
        offsets = 4 * (len(rows) + 2) + 2 + np.cumsum([0, *map(len, rows)])
        raw = (
            struct.pack("<I", len(rows)) + offsets.astype("<u4").tobytes() + b"{}" + b"".join(rows)
        )
        name = f"shard.{number:05d}.mds"
        stored = (
            (f"{name}.zstd", pa.compress(raw, "zstd", asbytes=True)) if compression else (name, raw)
        )
        (folder / stored[0]).write_bytes(stored[1])
        entries.append(
            {
                "column_names": [*encodings],
                "column_encodings": [encoding for encoding, _ in encodings.values()],
                "column_sizes": sizes,
                "samples": len(rows),
                "raw_data": {"basename": name, "bytes": len(raw)},
                "zip_data": compression and {"basename": stored[0], "bytes": len(stored[1])},
            }
        )
    (folder / "index.json").write_text(json.dumps({"version": 2, "shards": entries}))


def png(pixels):
    from PIL import Image

    Image.fromarray(pixels).save(content := io.BytesIO(), "png")
    return content.getvalue()


def picture(i, shape=(4, 5, 3)):
    return np.random.default_rng(i).integers(0, 256, shape, np.uint8)


def photos(folder, count=12, classes=("cat", "dog")):
    for i in range(count):
        (folder / classes[i % len(classes)]).mkdir(parents=True, exist_ok=True)
        (folder / classes[i % len(classes)] / f"{i:03d}.png").write_bytes(png(picture(i)))
    return folder


def alone(source, batch=1000, **options):
    return hpcai.data.loader(source, batch, threads.alone(), **options)


def whole(source, **options):
    """Return all samples in the order of the files, as one batch."""
    (batch,) = alone(source, 10**6, shuffle=False, **options)
    return batch


def command(*words):
    """Return the exit code of `hpcai data` on one rank."""
    return main([*map(str, words)], threads.alone())


def divide_finely(monkeypatch):
    """Make each block a task.

    Else one rank reads all of a small data set, and no batch has samples of several.
    """
    monkeypatch.setattr(reading, "TASK_BLOCKS", 1)


def merged(by_rank):
    """Return the global batches, given each rank's lists of ids."""
    return [[i for share in shares for i in share] for shares in zip(*by_rank, strict=True)]
