"""One rank sizes a job on any mesh, and the job that its advice names fits."""

import re
import threading
from functools import partial

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.common import memory
from hpcai.errors import UsageError
from hpcai.parallel import stages
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.rehearsal import dry_run
from hpcai.train.setup import memory_check
from tests.support import command, pages
from tests.support.train import llama_files

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

REAL = "--weights 8b --data text:t.txt --context 8192 --optimizer adamw"
SMALL = "--weights small --data text:short.txt --context 8 --batch 8"
MODEL_MIB = 4 * 8_030_261_248 / 2**20  # the parameters of Meta's model card, in f32


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sizing")
    llama_files.write_model(folder / "8b", **llama_files.LLAMA_3_8B)
    llama_files.write_model(folder / "small", layers=8, width=128, heads=8, tokens=256)
    llama_files.write_text(folder / "t.txt", 100_000)
    llama_files.write_text(folder / "short.txt", 50)
    return folder


@pytest.fixture
def sized(folder, monkeypatch, capsys):
    """Return the function that gives the MiB of a dry run by their use."""
    monkeypatch.chdir(folder)
    monkeypatch.setattr(memory, "resident", lambda: 100 << 20)  # not pytest's

    def run(flags, ranks=1):
        capsys.readouterr()
        threads.run(ranks, partial(dry_run.run, parser.parse(f"{flags} --dry-run".split())))
        line = re.search(r"MiB:(.*)", capsys.readouterr().out)[1].replace(",", "")
        return {use: float(mib) for use, mib in re.findall(r" (\D+) ([\d.]+)", line)}

    return run


def advice_for(sized, flags):
    """Return the options and the ranks that a refusal names; None for the same ranks."""
    with pytest.raises(UsageError, match="They would fit") as caught:
        sized(flags)
    pattern = r"would fit(?: with)?(.*?)(?: on (\d+) ranks|$)"
    options, ranks = re.search(pattern, str(caught.value)).groups()
    return options, ranks and int(ranks)


def test_the_manual_s_recipe_prints_what_it_shows(folder, tmp_path, monkeypatch):
    section = (pages.DOCS / "training/parallelism.md").read_text().partition("## Llama-3-8B")[2]
    recipe, dry_run_line, shown, *_ = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCRATCH", str(tmp_path))
    (tmp_path / "llama.yaml").write_text(recipe)
    (tmp_path / "Meta-Llama-3-8B").symlink_to(folder / "8b")
    (tmp_path / "corpus").mkdir()
    np.save("corpus/tokens.npy", np.zeros(10_000_000, np.uint32))
    code, output, errors = command.run(1, *dry_run_line.replace("\\", "").split()[2:])
    assert code == 0, errors
    assert set(shown.splitlines()) <= set(output.splitlines())


def test_llama_3_is_sized_without_a_replica(sized, monkeypatch):
    monkeypatch.setattr(dry_run, "resume", None)
    uses = sized(f"{REAL} --zero 3 --recompute --dtype bf16 --job-ranks 128 --job-nodes 16")
    assert uses["parameters"] == pytest.approx(MODEL_MIB / 2 / 128, rel=1e-3)
    assert uses["optimizer"] == pytest.approx(3 * MODEL_MIB / 128, rel=1e-3)


@pytest.mark.parametrize(
    "flags, sharers",
    [
        ("--job-nodes 8", 1),
        ("--job-ranks 8 --job-nodes 2", 4),
        ("--job-ranks 8 --job-nodes 2 --device cuda", 1),
        ("--mesh dp=4,tp=2", 2),
        ("--mesh dp=4,tp=2 --job-nodes 2", 4),
    ],
)
def test_each_node_or_gpu_has_the_frozen_model(sized, flags, sharers):
    whole = sized(f"{SMALL} --job-ranks 1")["parameters"]
    frozen = sized(f"{SMALL} --lora-rank 2 --zero 3 {flags}")["frozen parameters"]
    assert frozen == pytest.approx(whole / sharers, abs=0.1)


@pytest.mark.parametrize(
    "flags", ["--mesh pp=3", "--mesh pp=3 --lora-rank 2", "--zero 3 --dtype bf16", "--zero 2"]
)
def test_one_rank_says_what_all_ranks_count(sized, monkeypatch, flags):
    monkeypatch.setattr(stages, "measure", None)  # would hold all logits
    monkeypatch.setattr(dry_run, "TIMED_STEPS", 2)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    flags = f"{SMALL} --batch 3 {flags}"
    assert sized(f"{flags} --job-nodes 3") == pytest.approx(sized(flags, ranks=3), abs=0.11)


def test_a_resume_is_sized_with_its_checkpoints_stages(sized, monkeypatch, tmp_path):
    flags = f"{SMALL} --mesh pp=2 --steps 1 --run-dir {tmp_path}"
    with monkeypatch.context() as patch:
        patch.setattr(stages, "cut_by_flops", lambda *_: [[0, 1], [1, 18]])
        threads.run(2, partial(fit, parser.parse(flags.split())))
    assert sized(f"{flags} --resume auto")["parameters"] > 1.8 * sized(flags)["parameters"]


@pytest.mark.parametrize(
    "node_ranks, flags",
    [
        (1, "--job-memory-gb 64"),
        (8, "--job-memory-gb 128 --batch 24 --micro-batches 3 --mesh dp=8"),
        (2, "--job-memory-gb 24 --lora-rank 8"),
        (4, "--job-memory-gb 16 --device cuda --dtype bf16"),
        (2, "--job-memory-gb 64 --batch 8 --mesh pp=2 --pipeline-schedule interleaved"),
    ],
)
def test_the_advice_for_llama_3_fits(sized, node_ranks, flags):
    options, ranks = advice_for(sized, f"{REAL} {flags} --job-ranks {node_ranks} --job-nodes 1")
    assert sized(f"{REAL} {flags} {options} --job-ranks {ranks} --job-nodes {ranks // node_ranks}")


def test_a_long_context_gets_ranks_and_recomputation_together(sized):
    flags = "--data text:t.txt --model llama --layers 64 --width 512 --context 4096 --batch 64"
    flags += " --job-memory-gb 3.8"
    options, ranks = advice_for(sized, flags)
    assert "--recompute" in options
    assert sized(f"{flags} {options} --job-ranks {ranks}")


def test_a_frozen_model_that_exceeds_a_node_is_split(sized, monkeypatch, tmp_path, capsys):
    free = 6 << 20
    pool = partial(memory_check.MemoryPool, "a node", free=free)
    monkeypatch.setattr(memory_check, "pools", lambda: [pool(key=str(threading.get_ident()))])
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    flags = f"{SMALL} --lora-rank 1 --steps 1 --run-dir {tmp_path}"
    with pytest.raises(UsageError, match="do not fit into memory"):
        sized(f"{flags} --zero 3", ranks=4)
    options, ranks = advice_for(sized, flags)
    summary = threads.run(ranks, partial(fit, parser.parse(f"{flags} {options}".split())))[0]
    assert "do not fit" not in capsys.readouterr().err
    assert sum(summary["memory"].values()) - summary["memory"]["checkpoint"] < free


@command.needs_mpirun
def test_the_advised_lora_job_runs_within_ulimit(folder, monkeypatch, tmp_path):
    monkeypatch.chdir(folder)
    llama_files.write_model(tmp_path / "hf", layers=24, width=1024, heads=8, tokens=256)
    program = (
        "import resource, sys; resource.setrlimit(resource.RLIMIT_AS, (1300 << 20,) * 2); "
        "from hpcai.train.__main__ import main; sys.exit(main())"
    )
    how = {"program": ("-c", program), "HPCAI_RANKS_PER_NODE": "1", "OMP_NUM_THREADS": "1"}
    flags = f"{SMALL} --weights {tmp_path}/hf --lora-rank 1 --steps 1 --run-dir {tmp_path}/run"
    _, _, err = command.run(1, *flags.split(), "--dry-run", **how)
    options, ranks = re.search(r"would fit with (.*) on (\d+) ranks", err).groups()
    code, _, err = command.run(int(ranks), *f"{flags} {options}".split(), **how)
    assert code == 0, err


@pytest.mark.parametrize(
    "flags, words",
    [
        ("--job-ranks 2 --job-nodes 3", "expected --job-ranks of at least --job-nodes 3, got 2"),
        ("--job-ranks 3 --mesh pp=2", "needs a multiple of 2 ranks"),
        ("--job-ranks 16", "--batch 8 is smaller than the number of ranks"),
    ],
)
def test_a_job_that_could_not_start_is_refused(sized, flags, words):
    with pytest.raises(UsageError, match=words):
        sized(f"{SMALL} {flags}")
