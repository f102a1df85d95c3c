"""The loader reads what `datasets` and `webdataset` read from their own files."""

import numpy as np
import pytest

from tests.data.loading import files
from tests.support.data import laws

datasets = pytest.importorskip("datasets")
webdataset = pytest.importorskip("webdataset")
Image = pytest.importorskip("PIL.Image")


@pytest.mark.parametrize("form", ["parquet", "arrow", "jsonl"])
def test_datasets(tmp_path, form):
    columns = {
        "id": [1, None, 3],
        "label": [0, None, 1],
        "tokens": [[1, None], [], [2]],
        "answers": [{"text": ["a"] * i, "start": [i] * i} for i in range(3)],
    }
    dataset = datasets.Dataset.from_dict(columns).cast_column(
        "label", datasets.ClassLabel(names=["no", "yes"])
    )
    if form != "jsonl":
        features = datasets.Features(
            image=datasets.Image(), matrix=datasets.Array2D((2, 2), "float32")
        )
        arrays = {
            "image": [Image.fromarray(files.picture(i)) for i in range(3)],
            "matrix": [np.eye(2) * i for i in range(3)],
        }
        dataset = datasets.concatenate_datasets(
            [dataset, datasets.Dataset.from_dict(arrays, features)], axis=1
        )
    path = tmp_path / ("saved" if form == "arrow" else f"a.{form}")
    {"parquet": dataset.to_parquet, "arrow": dataset.save_to_disk, "jsonl": dataset.to_json}[form](
        str(path)
    )
    expected = dataset[:]
    if form != "jsonl":
        expected["image"] = [np.array(image) for image in expected["image"]]
        assert files.alone(path).classes == ["no", "yes"]
    laws.check(path, expected, tmp_path)


@pytest.mark.parametrize("name", ["a.tar", "a.tar.gz"])
def test_webdataset(tmp_path, name):
    with webdataset.TarWriter(str(tmp_path / name)) as writer:
        for i in range(3):
            image = files.picture(i)
            cells = {
                "jpg": image,
                "mask.png": image,
                "cls": i,
                "txt": "é\n",
                "json": {f"k{i}": 2**63 + i},
                "npy": np.ones((i, 2)),
            }
            writer.write({"__key__": f"a.b/{i}"} | cells)
    with (tmp_path / name).open("rb") as stream:
        members = webdataset.tariterators.tar_file_expander([{"url": name, "stream": stream}])
        decode = webdataset.Decoder([webdataset.imagehandler("rgb8")])
        samples = [decode(sample) for sample in webdataset.tariterators.group_by_keys(members)]
    laws.check(
        tmp_path / name,
        {key: [sample[key] for sample in samples] for key in ("__key__", *cells)},
        tmp_path,
    )
