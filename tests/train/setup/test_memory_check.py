"""A model that does not fit into memory is refused before any of it is allocated."""

import os
import re
import subprocess
import sys
import time
from functools import partial

import pytest

from hpcai.comm import threads
from hpcai.data import sources
from hpcai.errors import UsageError
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.setup import memory_account, memory_check
from hpcai.train.setup.data import broadcast_dataset
from tests.support.train import planned
from tests.support.train.planned import new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.fixture
def text(tmp_path):
    (tmp_path / "t.txt").write_text("to be or not to be, that is the question\n" * 100)
    return ["--data", f"text:{tmp_path / 't.txt'}", "--context", "16", "--heads", "4"]


def refusal(ranks, *flags):
    options = parser.parse([str(flag) for flag in flags])
    with pytest.raises(UsageError, match="do not fit into memory") as caught:
        threads.run(ranks, lambda comm: fit(options, comm))
    return str(caught.value)


@pytest.mark.parametrize(
    "ranks, flags, words",
    [
        (
            1,
            "--hidden 16777216,16777216",
            "281,476,251,779,088 parameters do not fit into memory: 1 rank needs at least 4,503,",
        ),
        (2, "--hidden 1000000,1000000 --optimizer sgd", "2 ranks need at least"),
        (4, "--hidden 1000000,1000000 --zero 3", "4 ranks need at least"),
        (4, "--hidden 1000000,1000000 --mesh pp=2 --micro-batches 4", "4 ranks need at least"),
        (
            3,
            "--hidden 1000000,1000000 --dtype bf16 --compress none --zero 1",
            "--optimizer sgd",
        ),
        (2, "--model cnn --channels 16777216,16777216", "a smaller model"),
    ],
)
def test_a_model_that_is_too_large_is_refused_at_once_in_one_line(tmp_path, ranks, flags, words):
    begin = time.process_time()
    message = refusal(ranks, *flags.split(), "--run-dir", tmp_path / "run")
    assert words in message
    assert "\n" not in message
    assert "GB are free in" in message
    assert time.process_time() - begin < 20
    assert not (tmp_path / "run" / "metrics.jsonl").exists()


@pytest.mark.slow
@pytest.mark.parametrize("mesh", ["", "tp=2", "pp=2", "tp=2,pp=2"])
def test_a_language_model_on_any_mesh(tmp_path, text, mesh):
    flags = [
        *text,
        "--layers",
        "1000",
        "--width",
        "1048576",
        "--micro-batches",
        "2",
        "--run-dir",
        tmp_path / "run",
    ]
    message = refusal(4, *flags, "--mesh", mesh)
    assert "a --mesh with more tp or pp" in message


@pytest.mark.slow
def test_the_prediction_matches_the_buffers_of_a_rank(tmp_path, text):
    """On one or more ranks, with and without shards; one pipeline stage may have more than its
    part.
    """
    for ranks, mesh in ((1, ""), (4, ""), (2, "tp=2")):
        for flags in (
            "",
            "--optimizer momentum --zero 1",
            "--zero 2",
            "--zero 3 --optimizer sgd",
            "--dtype f64",
            "--dtype bf16",
            "--dtype bf16 --zero 2",
            "--dtype f16 --zero 3",
        ):
            chosen = parser.parse(
                [*text, "--layers", "2", "--width", "64", "--mesh", mesh, *flags.split()]
            )

            def program(comm, chosen=chosen):
                dataset = broadcast_dataset(
                    comm, lambda: sources.load(chosen.data, None, None, (), chosen.context)
                )
                kept = memory_account.counted(new_replica(chosen, dataset, comm))
                plan = planned.plan_of(chosen, dataset, comm.size)
                sizes = memory_account.model_sizes(plan, dataset)
                return memory_account.minimum(memory_account.predicted(plan, dataset, sizes)), kept

            for predicted, kept in threads.run(ranks, program):
                least = 0.7 if mesh else 0.95  # a small model's units do not shrink with tp
                assert least < predicted / sum(kept.values()) < 1.02, (mesh, flags)


@pytest.mark.parametrize("ranks, expected", [(4, 4), (6, 2), (8, 1)])
def test_the_gpus_of_a_node_share_its_residual(ranks, expected):
    plan = planned.plan_of(parser.parse(["--compress", "fp8"]), sources.digits(), ranks)
    sizes = memory_account.model_sizes(plan, sources.digits())
    on_gpus = plan.replace(device="cuda")
    account = memory_account.predicted(on_gpus, sources.digits(), sizes, node=range(4))
    assert account["compression"] == expected * sizes.parts[0].trained


def with_free_bytes(monkeypatch, free):
    monkeypatch.setattr(memory_check, "pools", lambda: [memory_check.MemoryPool("here", "", free)])


@pytest.mark.parametrize(
    "free_mb, flags, advice",
    [
        (60, "", "--zero 1"),
        (45, "", "--zero 2"),
        (30, "--zero 1", "--zero 3"),
        (30, "--zero 3 --batch 1024", "--micro-batches 8"),
    ],
)
def test_the_options_that_a_message_names_make_the_job_fit(
    tmp_path, monkeypatch, capsys, free_mb, flags, advice
):
    with_free_bytes(monkeypatch, free_mb * 10**6)
    hidden = ",".join(["256"] * 18)
    flags = f"--hidden {hidden} --batch 4 --validation 0.1 --steps 1 --run-dir {tmp_path} {flags}"
    try:
        threads.run(4, partial(fit, parser.parse(flags.split())))
        message = capsys.readouterr().err
        assert "warning: the job may run out of memory" in message
        assert "1,137,680 parameters and their activations do not fit" in message
    except UsageError as error:
        message = str(error)
    assert f"They would fit with {advice}" in message
    threads.run(4, partial(fit, parser.parse(f"{flags} {advice}".split())))
    assert "do not fit" not in capsys.readouterr().err


def test_a_message_names_the_ranks_that_are_enough(tmp_path, monkeypatch):
    flags = ["--hidden", ",".join(["256"] * 18), "--batch", "2", "--steps", "1"]
    with_free_bytes(monkeypatch, 11 * 10**6)
    message = refusal(1, *flags, "--run-dir", tmp_path)
    advice, ranks = re.search(r"would fit with (--zero 3.*) on (\d+) ranks", message).groups()
    with_free_bytes(monkeypatch, int(ranks) * 11 * 10**6)
    options = parser.parse([*flags, *advice.split(), "--run-dir", str(tmp_path)])
    assert threads.run(int(ranks), partial(fit, options))[0]["ranks"] == int(ranks)


def test_ranks_of_a_pool_are_counted_together(tmp_path, monkeypatch):
    """Each of four ranks fits alone, in pairs they fit, all four on one node do not."""
    options = parser.parse(["--hidden", "64", "--run-dir", str(tmp_path / "run"), "--steps", "1"])
    plan = planned.plan_of(options, sources.digits(), 4)
    sizes = memory_account.model_sizes(plan, sources.digits())
    assert sizes.states == 2
    rank_bytes = memory_account.minimum(memory_account.predicted(plan, sources.digits(), sizes))

    def where(nodes):
        """threads.run gives ranks no place of their own: they take turns."""
        turn = iter(range(100))
        monkeypatch.setattr(
            memory_check,
            "pools",
            lambda: [
                memory_check.MemoryPool("node n", f"n{next(turn) * nodes // 4}", 3 * rank_bytes)
            ],
        )
        return threads.run(
            4,
            lambda comm: memory_check.require(plan, broadcast_dataset(comm, sources.digits), comm),
        )

    where(2)
    with pytest.raises(UsageError, match="4 ranks need at least"):
        where(1)


@pytest.mark.slow
def test_a_process_has_its_own_limit():
    check = (
        "from hpcai.train.setup import memory_check; print(min(pool.free for pool in "
        "memory_check.pools() if 'ulimit' in pool.name))"
    )
    command = ["bash", "-c", f'ulimit -v 8000000; exec "{sys.executable}" -c "{check}"']
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=60,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
    )
    assert 0 < int(done.stdout) < 8_000_000 * 1024, done.stderr
