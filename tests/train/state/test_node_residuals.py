"""Training with compression by node: one residual for each node in checkpoints, whose total
outlives any change of layout.
"""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from hpcai.checkpoint import finding, format, manifest
from hpcai.checkpoint.schema import SchemaError
from hpcai.parallel import stages
from hpcai.reduce.reducers import by_node
from hpcai.train.options import parser
from hpcai.train.state import transfer
from hpcai.train.step import train_step
from tests.released import runs as released
from tests.support.nodes import on_nodes
from tests.support.train.loop import final, options
from tests.support.train.node_residuals import saved_again, train
from tests.support.train.planned import load, new_replica
from tests.support.train.transfer import part_of_the_mean

pytestmark = pytest.mark.usefixtures("clean_environment")

FLAGS = ["--hidden", "24,24", "--compress-smallest", "1", "--checkpoint-steps", "100"]
MIXED = "int4 --compress-layers linear1.*=topk:0.1,linear2.*=powersgd:2"


@pytest.fixture(autouse=True)
def short_chunks(monkeypatch):
    """Let small models use several rails."""
    monkeypatch.setattr(by_node, "MIN_ELEMENTS_PER_NODE", 128)


def total(arrays):
    return arrays["memories"].mean(0, np.float64) + arrays.get("owed", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "hosts, choice",
    [
        ("aabb", "int8 --overlap always --bucket-bytes 4000"),
        ("abcabca", "int4 --compress-warmup-steps 2"),
        ("aabbc", MIXED),
        ("aaabb", "int8 --guard --guard-every 2"),
        ("aabbcc", "int8 --strategy local:2"),
        ("aaaabbcc", "int8 --mesh pp=2"),
    ],
)
def test_a_resumed_run_equals_the_undisturbed_run_bitwise(tmp_path, hosts, choice, monkeypatch):
    timed = stages._time  # whose seconds would cut the two runs' pipelines differently
    monkeypatch.setattr(stages, "_time", lambda *part, **how: (1.0, timed(*part, **how)[1]))
    flags = [*FLAGS, "--compress", *choice.split()]
    train(hosts, options(tmp_path, *flags, "--steps", "8", run="whole"))
    train(hosts, options(tmp_path, *flags, "--steps", "4", run="cut"))
    train(hosts, options(tmp_path, *flags, "--steps", "8", "--resume", "auto", run="cut"))
    whole = final(tmp_path, "whole")
    cut = final(tmp_path, "cut")
    assert "residual" in finding.newest(str(tmp_path / "cut")).dtypes
    assert whole["memories"].any()
    for name, array in whole.items():
        assert array.tobytes() == cut[name].tobytes(), name


def test_a_checkpoint_has_one_residual_for_each_node_and_the_summary_counts_a_node_s_bytes(
    tmp_path, capsys
):
    summary = train("aaabb", options(tmp_path, *FLAGS, "--compress", "int8", "--steps", "2"))
    checkpoint = finding.newest(str(tmp_path / "run"))
    n = checkpoint.layouts[0].size
    assert {name for name in checkpoint.dtypes if "optimizer" not in name} == {"params", "residual"}
    assert checkpoint.copies("residual", 0) == 2
    assert [checkpoint.read_full(f"residual.{node}", 0).size for node in (0, 1)] == [n, n]
    report = summary["compression"]
    assert (report["sender"], report["plain_bytes"]) == ("node", 4 * n)
    assert report["sent_bytes"] == 13 * 260  # the blocks of its arrays
    assert 0 < report["buckets"][0]["error"] < 0.03
    assert f"a node sends {report['sent_bytes']:,.0f} bytes a step" in capsys.readouterr().out


OF_RANKS = Path(__file__).parents[2] / "checkpoint" / "rank_shards" / "nodes" / "step-000000002"
"""Format 4: six ranks on three nodes, with the options FLAGS_OF_RANKS."""

FLAGS_OF_RANKS = "--model softmax --optimizer sgd --compress int4 --compress-smallest 1 --steps 2"


def test_a_manifest_of_format_4_that_lacks_a_node_s_residual_is_refused():
    text = (OF_RANKS / "manifest.json").read_text()
    fields = json.loads(text.replace("residual.2", "residual.3"))
    del fields["checksum"]
    with pytest.raises(SchemaError, match="copies of residual of layout 0, numbered up to 3"):
        manifest.decode(manifest.write(fields), OF_RANKS.name)


@pytest.mark.promise
@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["aabbcc", "abab", "aaa"])
def test_a_checkpoint_of_format_4_keeps_its_residuals(tmp_path, hosts):
    chosen = parser.parse(
        [*FLAGS_OF_RANKS.split(), "--resume", str(OF_RANKS), "--run-dir", str(tmp_path / "run")]
    )
    before = format.read(OF_RANKS)[1].arrays
    after = saved_again(hosts, chosen, 2, tmp_path / "again")
    assert total(before).any()
    np.testing.assert_allclose(total(after), total(before), atol=1e-8)
    for name in before.keys() - {"owed", "memories", "residuals"}:
        np.testing.assert_array_equal(after[name], before[name])


@pytest.mark.slow
@pytest.mark.parametrize(
    "before, choice", [("aabb", "int4"), ("aabbcc", "int4"), ("aaaa", "int4"), ("aabbc", MIXED)]
)
def test_another_layout_or_codec_keeps_the_total_residual(tmp_path, before, choice):
    train(before, options(tmp_path, *FLAGS, "--compress", *choice.split(), "--steps", "3"))
    expected = total(final(tmp_path))
    assert np.abs(expected).max() > 1e-3
    others = [(hosts, choice) for hosts in ("a", "aaaa", "abab", "aaab", "abcabca", "abcdd")]
    others += [
        ("aabb", MIXED),
        ("aabb", "powersgd:2"),
        ("aabbcc", "topk:0.1"),
        ("aaaabbcc", "int8 --mesh pp=2"),
    ]
    for i, (hosts, after) in enumerate(others):
        chosen = options(
            tmp_path, *FLAGS, "--compress", *after.split(), "--steps", "3", "--resume", "auto"
        )
        np.testing.assert_allclose(
            total(saved_again(hosts, chosen, 3, tmp_path / str(i))),
            expected,
            atol=1e-7,
            err_msg=hosts,
        )


@pytest.mark.slow
def test_tensor_parallel_ranks_have_residuals_of_their_own_that_another_mesh_keeps(tmp_path):
    (tmp_path / "text.txt").write_text("".join(f"{i} squared is {i * i}. " for i in range(300)))
    flags = f"--data text:{tmp_path / 'text.txt'} --layers 1 --width 16 --heads 2 --context 8 --compress int4 --steps 2".split()
    flags += ["--compress-smallest", "1", "--resume", "auto"]
    train("aaaabbbb", options(tmp_path, *flags, "--mesh", "tp=2"))
    before = final(tmp_path)
    assert before["memories"].any()
    same = saved_again(
        "aaaabbbb", options(tmp_path, *flags, "--mesh", "tp=2"), 2, tmp_path / "same"
    )
    assert same["memories"].tobytes() == before["memories"].tobytes()
    other = saved_again("aabbc", options(tmp_path, *flags), 2, tmp_path / "other")
    np.testing.assert_allclose(total(other), total(before), atol=1e-8)


@pytest.mark.promise
@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["aabb", "abcabca"])
def test_a_released_checkpoint_keeps_its_total_residual(tmp_path, hosts):
    shutil.copytree(released.HERE / "ebc59ed/int8-residuals", tmp_path / "run")
    _, flags = released.RUNS["ebc59ed"]["int8-residuals"]
    chosen = parser.parse([*flags.split(), "--resume", "auto", "--run-dir", str(tmp_path / "run")])
    expected = total(final(tmp_path))
    assert expected.any()
    np.testing.assert_allclose(
        total(saved_again(hosts, chosen, 2, tmp_path / "again")), expected, atol=1e-9
    )


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["int4", MIXED])
@pytest.mark.parametrize(
    "hosts, before, after",
    [
        ("aabbcc", range(6), [0, 1, 3, 4, 5]),
        ("aabbcc", range(6), [0, 1, 2, 3]),
        ("aaabbb", range(6), [0, 1, 2]),
        ("aabb", range(4), [1, 2]),
        ("aaabbc", range(3), range(6)),
        ("aabbab", range(4), range(6)),
    ],
)
def test_a_recovery_keeps_the_total_residual_of_the_survivors(
    tmp_path, choice, hosts, before, after
):
    chosen = options(tmp_path, *FLAGS, "--compress", *choice.split())

    def program(comm):
        dataset = load(chosen, comm)
        at_first, then = (
            comm.split(0 if comm.rank in ranks else None) for ranks in (before, after)
        )
        old = None if at_first is None else new_replica(chosen, dataset, at_first)
        share = slice(10 * comm.rank, 10 * comm.rank + 10)
        for step in range(0 if old is None else 2):
            train_step(
                old,
                dataset.x_train[share].astype("f4"),
                dataset.y_train[share],
                10 * len(before),
                step,
                0.1,
            )
        if then is None:
            return None
        fresh = new_replica(chosen, dataset, then)
        transfer.carry_over(old, fresh, set(before) & set(after))
        now = part_of_the_mean(fresh)
        return now, np.zeros_like(now) if old is None else part_of_the_mean(old)

    now, was = np.sum([pair for pair in on_nodes(hosts, program) if pair is not None], 0)
    assert np.abs(was).max() > 1e-3
    np.testing.assert_allclose(now, was, atol=1e-7)
