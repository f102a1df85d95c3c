"""What data/test_source.py shares with other tests."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

COUNT = 203


def arrays(count):
    x = np.random.default_rng(count).uniform(-1, 1, size=(count, 8, 8)).astype(np.float32)
    return x, (x[:, 0, 0] > 0.3) + 2 * (x[:, 1, 1] > 0)


def write_splits(folder, count=COUNT):
    folder.mkdir(exist_ok=True)
    for split, (x, y) in (("train", arrays(count)), ("test", arrays(30))):
        table = pa.table({"x": pa.FixedShapeTensorArray.from_numpy_ndarray(x), "label": y})
        pq.write_table(table, folder / f"{split}-0.parquet", row_group_size=16)
    return folder
