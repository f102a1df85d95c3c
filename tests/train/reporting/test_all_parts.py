"""Figures of a summary and of events are those of all buckets, ranks and tokens, by plain
arithmetic.
"""

import json
import math

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import format

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_compression_is_reported_for_all_buckets_and_ranks(tmp_path, ranks):
    options = {
        "hidden": (32, 32),
        "steps": 5,
        "batch": 100,
        "overlap": "always",
        "bucket_bytes": 4000,
    }
    options |= {"compress": "topk:0.1", "compress_smallest": 1, "run_dir": str(tmp_path)}
    run = hpcai.run_threads(ranks, lambda comm: hpcai.fit("mlp", "digits", comm, **options))[0]
    compression = run.summary["compression"]
    assert len(compression["buckets"]) > 1
    for report in (compression, *compression["buckets"]):  # a ring sends 2 (P - 1) / P of the array
        assert report["plain_bytes"] == pytest.approx(
            2 * (ranks - 1) / ranks * 4 * report["elements"], rel=0.01
        )
        assert report["sent_bytes"] < report["plain_bytes"]
    assert compression["sent_bytes"] == sum(
        report["sent_bytes"] for report in compression["buckets"]
    )
    residuals = format.read(run.checkpoint)[1].arrays["memories"].astype(float)
    events = [json.loads(line) for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert [report for report in events if report["kind"] == "ranks"][-1][
        "residual"
    ] == pytest.approx(np.linalg.norm(residuals, axis=1).max(), rel=1e-4)


@pytest.mark.slow
def test_text_is_reported_in_bytes_and_sampled_by_the_seed(tmp_path, capsys):
    """Tokens of two bytes have half as many bits a byte."""
    rng = np.random.default_rng(0)
    none = np.zeros(0, np.int64)
    text = rng.integers(97, 123, 900).astype(np.uint8)
    data = hpcai.data.Dataset(
        "text", text[:800], none, text[800:], none, (8,), 256, context=8, bytes_a_token=2.0
    )
    options = {"layers": 1, "width": 8, "heads": 2, "context": 8, "steps": 3}
    trained = hpcai.fit("gpt", data, run_dir=str(tmp_path / "two"), **options).summary
    assert trained["bits_per_byte"] == pytest.approx(trained["test_loss"] / math.log(2) / 2)
    (tmp_path / "t").write_bytes(bytes(text))
    samples = []
    for i, seed in enumerate((0, 0, 1)):  # which changes the parameters by nothing that counts
        begin = {"weights": str(tmp_path / "begin")} if i else {}
        capsys.readouterr()
        hpcai.fit(
            "gpt",
            f"text:{tmp_path / 't'}",
            run_dir=str(tmp_path / ("begin", "a", "b")[i]),
            seed=seed,
            lr=1e-12,
            sample_bytes=40,
            **options,
            **begin,
        )
        samples.append(capsys.readouterr().out.rpartition("\n\n")[2])
    assert samples[0] == samples[1] != samples[2]
