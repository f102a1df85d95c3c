"""Folders that the releases list differently. As a script, print what a release reads of each."""

import gzip
import json
import tempfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq

import hpcai

NUMBERS = (0, 1, 2, 10, 11)
FOLDERS = {
    "link": ["a.jsonl", "b.jsonl"],
    "packed": ["a.jsonl", "a.jsonl.gz"],
    "json": ["a.jsonl", "b.json"],
    "underscore": ["a.parquet", "_more/b.parquet"],
    "no suffix": ["a.parquet", "b"],
    "metadata": ["a.parquet", "b.parquet"],
    "part": ["a-00000-of-00008.jsonl", "a-00001-of-00008.jsonl"],
    "two series": ["a-0-of-1.jsonl", "a-0-of-2.jsonl", "a-1-of-2.jsonl"],
    "months": [f"month={number}/a.parquet" for number in NUMBERS],
    "parquet": [f"rank{number}.parquet" for number in NUMBERS],
    "npy": [f"x_{number}.npy" for number in NUMBERS],
}


def write(folder, names):
    """Write files of four rows each, whose column y counts the rows."""
    for number, name in enumerate(names):
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        y = np.arange(4.0) + 4 * number
        table = pa.table({"a": y / 16, "b": y % 3, "y": y})
        if ".json" in name:
            text = "".join(json.dumps(row) + "\n" for row in table.to_pylist()).encode()
            path.write_bytes(gzip.compress(text, 0, mtime=0) if ".gz" in name else text)
        elif ".npy" in name:
            np.save(path, np.stack([y / 16, y % 3], 1))
            np.save(folder / name.replace("x", "y"), y)
        elif ".csv" in name:
            pyarrow.csv.write_csv(table, path)
        else:
            pq.write_table(table, path)
    return str(folder)


def make(folder, kind):
    write(folder, FOLDERS[kind])
    if kind == "link":
        (folder / "c.jsonl").symlink_to("b.jsonl")
    if kind == "metadata":
        footer = pq.read_metadata(folder / "a.parquet")
        footer.set_file_path("a.parquet")
        footer.write_metadata_file(folder / "_metadata")
    return str(folder)


if __name__ == "__main__":
    for kind in FOLDERS:
        with tempfile.TemporaryDirectory() as scratch:
            try:
                loader = hpcai.data.loader(make(Path(scratch), kind), 4, shuffle=False)
                print(kind, [int(batch["y"][0]) // 4 for batch in loader], loader.state()["files"])
            except hpcai.HpcaiError:
                print(kind, "is refused")
