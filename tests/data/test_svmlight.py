"""Files in the form of svmlight: what they say is what samples have, and what they cannot mean is
one line.
"""

import gzip

import numpy as np
import pytest

from hpcai.data import sources
from hpcai.data.in_memory import svmlight
from hpcai.data.validation import Validation
from hpcai.errors import DataError
from hpcai.ops import native, sparse
from hpcai.ops.reference.sparse import unpacked


@pytest.fixture
def in_python(monkeypatch):
    """Lines are read by Python, as without kernels."""
    monkeypatch.setattr(svmlight, "read_samples", lambda block: None)


def written(path, lines):
    path.write_text("\n".join(lines) + "\n")
    return path


def rows(samples):
    """For each row its label and its features with their values."""
    x, y = samples.take(np.arange(len(samples)))
    return [
        (
            int(label),
            {f: v for f, v in zip(*map(np.ndarray.tolist, unpacked(row)), strict=True) if v},
        )
        for row, label in zip(x, y, strict=True)
    ]


def drawn(count, seed=0):
    """Lines, and what they say."""
    rng = np.random.default_rng(seed)
    samples = [
        (
            int(rng.integers(2)),
            {
                int(f): round(float(rng.normal()), 3) or 1.0
                for f in sorted(rng.choice(50, rng.integers(0, 9), False))
            },
        )
        for _ in range(count)
    ]
    return [
        " ".join([["-1", "+1"][label], *(f"{f}:{v}" for f, v in cells.items())])
        for label, cells in samples
    ], samples


@pytest.mark.parametrize("reader", ["kernel", "in_python"])
@pytest.mark.parametrize("block", [40, 1 << 20])
def test_every_row_matches_its_line(tmp_path, monkeypatch, request, block, reader):
    if reader == "in_python":
        request.getfixturevalue(reader)
    monkeypatch.setattr(svmlight, "BLOCK_BYTES", block * 3)
    lines, samples = drawn(60)
    lines[3] += "  # a comment 9:9"
    lines[4] = lines[4].replace(" ", " qid:7 ", 1) if " " in lines[4] else f"{lines[4]} qid:7"
    lines.insert(9, "# only a comment")
    lines.insert(20, "")
    path = tmp_path / "data.svm.gz"
    path.write_bytes(gzip.compress("\r\n".join(lines).encode()))
    data = sources.load(f"svmlight:{path}")
    parsed = rows(data.samples[0]) + rows(data.samples[1])
    expected = [
        (label, {f: float(np.float32(v)) for f, v in cells.items()}) for label, cells in samples
    ]
    assert sorted(map(str, parsed)) == sorted(map(str, expected))
    assert (data.classes, len(data.samples[1]), data.class_names) == (2, 12, ["-1", "1"])
    assert data.features == 1 + max(max(cells, default=0) for _, cells in samples)


def test_the_kernel_agrees_with_python_or_falls_back_to_it(in_python):
    """Lines of words that are almost right, of which many are no samples."""
    rng = np.random.default_rng(0)
    read = 0
    words = b"1 0 -1 +1 +-1 2.5 .5 5. 1e-3 1e-400 1e999 nan inf 0x10 3:4 3:+4 3:-.5 7:1e39 2147483647:1 2147483648:1 -3:1 :1 3: 3:4:5"
    words = [
        *words.split(),
        b"qid:7",
        b"qid:",
        b"qid:7x",
        b"#",
        b"# 3:4",
        b"3:4#5",
        b"\n",
        b"\n",
        b"\n",
        b"\r\n",
        b"\v",
        b"\0",
        b"3",
    ]
    ends = [b" ", b"  ", b"\t", b"\n", b"", b"\n1 "]
    for _ in range(20_000):
        block = b"".join(
            words[rng.integers(len(words))] + ends[rng.integers(len(ends))]
            for _ in range(rng.integers(1, 6))
        )
        if (parsed := sparse.read_samples(block)) is not None:
            read += bool(len(parsed[1]))
            for actual, expected in zip(parsed, svmlight._parse("file", 1, block), strict=True):
                np.testing.assert_array_equal(actual, expected, str(block))
                assert actual.dtype == expected.dtype
    assert read > 1000 or not native.is_native()


def test_validation_is_held_out(tmp_path):
    path = written(tmp_path / "a.svm", drawn(100)[0])
    data = sources.load(f"svmlight:{path}", validation=Validation(0.25, 1))
    assert [len(part) for part in data.samples] == [60, 20, 20]
    assert len({int(row) for part in data.samples for row in part.index}) == 100


BAD = [
    "1 3",
    "1 3:",
    "1 :4",
    "1 3:4:5",
    "3:4 1",
    "1 x:4",
    "1 3:4x",
    "1 3.5:1",
    "1 -3:1",
    "1 3:nan",
    "1 3:1e999",
    "1 3:1e39",
    "one 3:4",
]
BAD += [
    "1 4294967296:1",
    "1 3:4 5",
    "1 3:1-2",
    "1 3:+",
    "1 3:0x10",
    "1 3:1_0",
    "1,3:4",
    "1 3;4",
    "\0 3:4",
    "1 " + "9" * 5000 + ":1",
]


@pytest.mark.parametrize("line", BAD, ids=lambda line: ascii(line[:12]))
def test_a_line_that_is_no_sample_is_named(tmp_path, line):
    path = written(tmp_path / "a.svm", [*drawn(30)[0], line, *drawn(30, 1)[0]])
    with pytest.raises(DataError) as refused:
        sources.load(f"svmlight:{path}")
    assert str(refused.value).startswith(f"{path}: line 31 is ")
    assert "\n" not in str(refused.value)
    assert len(str(refused.value)) < 400


def test_files_without_samples_and_endless_lines_are_refused(tmp_path, monkeypatch):
    for text in ("", "# nothing\n", "1\n0\n" * 20, "1 2:3\n"):
        (tmp_path / "a.svm").write_text(text)
        with pytest.raises(DataError, match="expected at least 10"):
            sources.load(f"svmlight:{tmp_path / 'a.svm'}")
    monkeypatch.setattr(svmlight, "BLOCK_BYTES", 1000)
    written(tmp_path / "a.svm", ["1 2:3", "1" + " 2:3" * 2000])
    with pytest.raises(DataError, match="line 2 is longer than 1,000 bytes"):
        sources.load(f"svmlight:{tmp_path / 'a.svm'}")


def test_a_bad_line_has_its_number_in_the_file_in_every_block(tmp_path, monkeypatch):
    monkeypatch.setattr(svmlight, "BLOCK_BYTES", 20)
    lines = ["1 2:3", "# a comment", "0 1:1", "", *["1 2:3", "0 1:1"] * 4]
    path = tmp_path / "a.svm"
    for before in range(len(lines) + 1):
        path.write_text("\n".join([*lines[:before], "1 2:x", *lines[before:]]))
        with pytest.raises(DataError, match=f"line {before + 1} is '1 2:x'"):
            sources.load(f"svmlight:{path}")


def test_a_last_line_without_an_end_may_reach_into_a_further_block(tmp_path, monkeypatch):
    lines = [f"{i % 2} {i + 1}:0.5" for i in range(9)] + ["1 3:0.25 4:0.75"]
    path = tmp_path / "a.svm"
    path.write_text("\n".join(lines))
    whole = [rows(side) for side in sources.load(f"svmlight:{path}").samples[:2]]
    monkeypatch.setattr(svmlight, "BLOCK_BYTES", path.stat().st_size - 3)
    assert [rows(side) for side in sources.load(f"svmlight:{path}").samples[:2]] == whole
    assert (1, {3: 0.25, 4: 0.75}) in whole[0] + whole[1]
