"""Laws over all formats, on sets of several files, blocks and batches that the formats' own
libraries write and read.
"""

import functools
import io
import json
import struct

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hpcai.data import transforms
from hpcai.data.loading.formats import format, json_lines, webdataset
from tests.data.loading import files
from tests.support.data import accounting, laws

Image = pytest.importorskip("PIL.Image")
soundfile = pytest.importorskip("soundfile")

SHARDS = [[*range(70)], [70], [*range(71, 140)]]
"""The ids of each file. Batches of 64 end within files, and the last is short."""


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    for module in (format, json_lines):
        monkeypatch.setattr(module, "BLOCK_BYTES", 512)
    monkeypatch.setattr(webdataset, "BLOCK_BYTES", 1 << 16)


def rows(ids):
    return [{"id": i, "x": i / 7, "txt": f"Zürich {i}", "tokens": [i] * (1 + i % 3)} for i in ids]


# Each function writes the samples with these ids, and returns them as its library reads them back.


def by_parquet(path, ids, **options):
    pq.write_table(pa.Table.from_pylist(rows(ids)), path, row_group_size=16, **options)
    return pq.read_table(path).to_pylist()


def by_arrow(path, ids, is_stream=False, compression=None):
    table = pa.Table.from_pylist(rows(ids))
    create = pa.ipc.new_stream if is_stream else pa.ipc.new_file
    with create(
        path, table.schema, options=pa.ipc.IpcWriteOptions(compression=compression)
    ) as writer:
        writer.write_table(table, 16)
    with (pa.ipc.open_stream if is_stream else pa.ipc.open_file)(path.read_bytes()) as reader:
        return reader.read_all().to_pylist()


def by_json(path, ids):
    with pa.output_stream(str(path)) as stream:  # compresses as the suffix says
        stream.write("".join(json.dumps(row) + "\n" for row in rows(ids)).encode())
    with pa.input_stream(str(path)) as stream:
        return [json.loads(line) for line in stream.read().splitlines()]


def by_datasets(path, ids):
    datasets = pytest.importorskip("datasets")
    dataset = datasets.Dataset.from_list(rows(ids))
    if path.suffix == ".parquet":
        dataset.to_parquet(str(path), batch_size=16)
        return pq.read_table(path).to_pylist()
    dataset.to_json(str(path))  # rounds the floats
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def by_webdataset(path, ids):
    library = pytest.importorskip("webdataset")
    with library.TarWriter(str(path), mtime=0) as writer:
        for row in rows(ids):
            i = row["id"]
            writer.write(
                {
                    "__key__": f"{i:03d}",
                    "id": i,
                    "txt": row["txt"],
                    "json": row,
                    "png": files.picture(i),
                }
            )
    with path.open("rb") as stream:
        members = library.tariterators.tar_file_expander([{"url": path.name, "stream": stream}])
        samples = map(
            library.Decoder([library.imagehandler("rgb8")]),
            library.tariterators.group_by_keys(members),
        )
        return [
            {key: sample[key] for key in ("__key__", "id", "txt", "json", "png")}
            for sample in samples
        ]


def by_numpy(path, ids):
    np.save(path, np.outer(ids, [1, 0.5, -3]))
    return [{"x": row} for row in np.load(path)]


def by_pillow(path, ids):
    (i,) = ids
    Image.fromarray(files.picture(i, (8 + i % 2, 8, 3))).convert(
        "P" if path.suffix == ".gif" else "RGB"
    ).save(path)
    with Image.open(path) as image:
        return [{"image": np.array(image.convert("RGB"))}]


def by_soundfile(path, ids):
    (i,) = ids
    soundfile.write(path, np.random.default_rng(i).uniform(-0.5, 0.5, (50 + i % 2, 2)), 8000)
    sound, rate = soundfile.read(path, dtype="float32")
    return [{"sound": sound, "sample_rate": rate}]


TABLES = {
    "parquet": (".parquet", by_parquet),
    "parquet with checksums": (
        ".parquet",
        functools.partial(by_parquet, compression="zstd", write_page_checksum=True),
    ),
    "arrow file": (".arrow", by_arrow),
    "arrow file with lz4": (".feather", functools.partial(by_arrow, compression="lz4")),
    "arrow stream": (".arrow", functools.partial(by_arrow, is_stream=True)),
    "arrow stream with zstd": (
        ".arrow",
        functools.partial(by_arrow, is_stream=True, compression="zstd"),
    ),
    **{
        f"jsonl{codec}": (f".jsonl{codec}", by_json)
        for codec in ("", ".gz", ".zst", ".bz2", ".lz4")
    },
    "parquet of datasets": (".parquet", by_datasets),
}
"""The formats that hold `rows` exactly."""

SHARDED = TABLES | {
    "jsonl of datasets": (".jsonl", by_datasets),
    "tar": (".tar", by_webdataset),
    "tar.gz": (".tar.gz", by_webdataset),
    "npy": (".npy", by_numpy),
}

FOLDERS = {name: (f".{name}", by_pillow) for name in ("png", "jpg", "gif")} | {
    name: (f".{name}", by_soundfile) for name in ("wav", "flac")
}


def write(name, folder, shards=SHARDS):
    """Return the samples as the library reads them."""
    suffix, writer = (SHARDED | FOLDERS)[name]
    if name in FOLDERS:
        shards = [[i] for ids in shards for i in ids]
    return [
        row
        for number, ids in enumerate(shards)
        for row in writer(folder / f"x-{number:03d}{suffix}", ids)
    ]


def epoch(source, batch, **options):
    """Return the samples of an epoch in their order, each as a dict of Python's values."""
    batches = files.alone(source, batch, **options)
    return [
        laws.plain(dict(zip(batch, cells, strict=True)))
        for batch in batches
        for cells in zip(*batch.values(), strict=True)
    ]


def with_draw(sample, rng):
    return sample | {"draw": rng.random()}


@pytest.mark.parametrize("name", SHARDED | FOLDERS)
def test_samples_are_those_of_the_library_in_batches_of_1_and_64(tmp_path, name):
    expected = laws.plain(write(name, tmp_path))
    for batch in (1, 64):
        assert (
            epoch(tmp_path, batch, shuffle=False, ignore=["file"] if name in FOLDERS else [])
            == expected
        )

    for options in ({}, {"cache": False, "shuffle": 40}):
        shuffled = epoch(tmp_path, 1, transform=with_draw, **options)
        assert epoch(tmp_path, 64, transform=with_draw, **options) == shuffled
        samples = [{key: sample[key] for key in expected[0]} for sample in shuffled]
        assert samples != expected
        assert sorted(samples, key=repr) == sorted(expected, key=repr)


def test_random_crops_of_images_of_several_sizes_do_not_depend_on_the_batch(tmp_path):
    write("png", tmp_path)
    steps = [transforms.resized_crop(4), transforms.flip(), transforms.normalize()]
    assert epoch(tmp_path, 1, transform=steps) == epoch(tmp_path, 64, transform=steps)


def test_mds_and_tokens_do_not_depend_on_the_batch(tmp_path):
    for name in ("mds", "tokens"):
        (tmp_path / name).mkdir()
    files.mds(
        tmp_path / "mds",
        {"id": ("int", 8)},
        [[[struct.pack("<q", i)] for i in ids] for ids in SHARDS],
        "zstd",
    )
    np.arange(281, dtype="<u2").tofile(tmp_path / "tokens/a.bin")
    for name, options, expected in (
        ("mds", {}, [{"id": i} for i in range(140)]),
        (
            "tokens",
            {"context": 2, "token_dtype": "uint16"},
            [{"tokens": [i, i + 1, i + 2]} for i in range(0, 280, 2)],
        ),
    ):
        shuffled = epoch(tmp_path / name, 1, **options)
        assert epoch(tmp_path / name, 64, **options) == shuffled
        assert sorted(shuffled, key=lambda sample: [*sample.values()]) == expected


@pytest.mark.parametrize("name", TABLES)
def test_the_shuffle_of_cached_rows_does_not_depend_on_format_files_or_the_order_of_columns(
    tmp_path, name
):
    table = pa.Table.from_pylist(rows(range(140)))
    pq.write_table(table.select(table.column_names[::-1]), tmp_path / "one.parquet")
    (tmp_path / "set").mkdir()
    write(name, tmp_path / "set")
    assert epoch(tmp_path / "set", 64) == epoch(tmp_path / "one.parquet", 64)


@pytest.mark.parametrize("check", accounting.CHECKS)
@pytest.mark.parametrize(
    "name", [name for name in SHARDED if name not in ("parquet", "jsonl.gz", "tar", "npy")]
)
def test_a_changed_shard_is_noticed(tmp_path, capsys, name, check):
    """test_changes.py and test_listing_libraries.py have the other formats."""

    def shards(folder, ids):
        write(name, folder, ids)
        return folder / f"x-001{SHARDED[name][0]}"

    check(shards, tmp_path, capsys)


@pytest.mark.parametrize("check", accounting.CHECKS)
@pytest.mark.parametrize("name", ["png", "jpg", "flac"])
def test_a_changed_image_or_sound_is_noticed(tmp_path, capsys, name, check):
    def samples(folder, shards):
        write(name, folder, [ids[:1] for ids in shards])
        return folder / f"x-001.{name}"

    check(samples, tmp_path, capsys)


def test_sounds_in_tar_files_and_of_datasets_are_those_of_soundfile(tmp_path):
    datasets = pytest.importorskip("datasets")
    library = pytest.importorskip("webdataset")
    contents = []
    for i in range(3):
        soundfile.write(
            content := io.BytesIO(), np.linspace(-0.5, 0.5, 20 + i), 8000, format="FLAC"
        )
        contents.append(content.getvalue())
    expected = {
        "flac": [soundfile.read(io.BytesIO(content), dtype="float32")[0] for content in contents]
    }
    expected["sample_rate"] = [8000] * 3

    with library.TarWriter(str(tmp_path / "a.tar")) as writer:
        for i, content in enumerate(contents):
            writer.write({"__key__": str(i), "flac": content})
    dataset = datasets.Dataset.from_dict(
        {"flac": [{"bytes": content, "path": None} for content in contents]}
    )
    dataset.cast_column("flac", datasets.Audio(decode=False)).to_parquet(
        str(tmp_path / "a.parquet")
    )
    for suffix in ("tar", "parquet"):
        laws.check(tmp_path / f"a.{suffix}", expected, tmp_path / suffix)


def test_a_function_keeps_unsigned_ids(tmp_path):
    (tmp_path / "a.jsonl").write_text(f'{{"hash": {2**63 + 1}}}\n{{"hash": 1}}\n')
    laws.check(tmp_path / "a.jsonl", {"hash": [2**63 + 1, 1]}, tmp_path)
