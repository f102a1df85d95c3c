"""No rank holds the whole model, at any stage of a run's life, and the account tells the peak.

The law: a rank's peak is at most 1.3 times its share plus three of its largest layers, beside a tiny
model's memory, its activations, ZeRO's buffers and its checkpoint's image.
"""

import gc
import json
import re
import subprocess
import sys
import tracemalloc
from pathlib import Path

import pytest

from hpcai.checkpoint import pieces
from hpcai.comm import threads
from hpcai.train.options import parser
from hpcai.train.state import transfer
from tests.support import command, device
from tests.support.train.loop import train
from tests.support.train.planned import load, new_replica

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

RANKS = 4
LLAMA = "--model llama --layers 8 --width 512 --heads 4 --hidden-width 1408"
LLAMA_BYTES = 4 * 25_960_960
LAYER_BYTES = 4 * 2 * 1408 * 512
TRAINING = "--data text:t.txt --context 16 --batch 4 --optimizer adamw --keep-checkpoints 1"

MLP = f"--hidden {','.join(['1024'] * 26)} --optimizer adamw --batch 4"
MLP_BYTES = 4 * 25 * 1024**2
MLP_LAYER_BYTES = 4 * 1025 * 1024

IN_PIECES = """
import sys
from hpcai.checkpoint import pieces
from hpcai.train.__main__ import main
pieces.image_fits = lambda nbytes, free: False
sys.exit(main())
"""

LIFE = {
    "a seed": f"{LLAMA} --run-dir a --steps 1 --zero 3",
    "a resume on a mesh": f"{LLAMA} --run-dir a --steps 2 --resume auto --mesh tp=2,pp=2",
    "a resume from it": f"{LLAMA} --run-dir a --steps 3 --resume auto --zero 2",
    "a run's weights": "--weights a --run-dir b --steps 1 --mesh pp=2 --zero 3",
    "a pretrained model": "--weights hf --run-dir c --steps 1 --mesh tp=2 --zero 3",
    "16 bits": "--weights hf --run-dir d --steps 1 --mesh tp=4 --dtype bf16",
}


def trained(flags, **how):
    """Return the summary of a launched run; of a dry run, its output."""
    code, out, err = command.run(RANKS, *f"{TRAINING} {flags}".split(), **how)
    assert code == 0, err
    folder = Path(re.search(r"--run-dir (\S+)", flags)[1])
    return out if "--dry-run" in flags else json.loads((folder / "summary.json").read_text())


def export_peak(*arguments):
    program = (
        "import sys; from hpcai.common import memory; from hpcai.tools.export.cli import main; "
        "assert not main(sys.argv[1:]); print(memory.peak())"
    )
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True)
    assert done.returncode == 0, done.stderr
    return int(done.stdout.split()[-1])


@command.needs_mpirun
@pytest.mark.parametrize(
    "stages",
    [
        pytest.param(["a seed"], marks=pytest.mark.promise, id="start"),
        pytest.param(LIFE, id="life"),
    ],
)
def test_a_rank_holds_its_share_and_a_few_layers(tmp_path, monkeypatch, stages):
    monkeypatch.chdir(tmp_path)
    Path("t.txt").write_text("to be or not to be, that is the question\n" * 20)
    tiny = trained("--model llama --layers 8 --width 16 --run-dir tiny --steps 1 --zero 3")
    for stage in stages:
        if stage == "a pretrained model":
            tiny_export = export_peak("tiny", "--to", "hf", "--output", "tiny-hf")
            for form in ("hf", "safetensors"):
                peak = export_peak("a", "--to", form, "--output", form)
                assert peak - tiny_export < 3 * LAYER_BYTES + 2 * 2**23, form  # and two requests

        in_pieces = stage in ("a resume from it", "16 bits")
        summary = trained(LIFE[stage], **{"program": ("-c", IN_PIECES)} if in_pieces else {})
        account = summary["memory"]
        peak = summary["peak_memory"] - tiny["peak_memory"]
        assert peak == pytest.approx(sum(account.values()), rel=0.2), stage
        if in_pieces:
            assert account["checkpoint"] == pieces.PIECE_BYTES // RANKS

        # A stage of a pipeline may have more than its part; 16 bits take 20 bytes a parameter.
        arrays = {"a resume from it": 1 + 3 / RANKS, "16 bits": 5 / RANKS}.get(stage, 4 / RANKS)
        beside = account["activations, about"] + account["checkpoint"] + account["buffers"]
        assert peak - beside <= 1.3 * arrays * LLAMA_BYTES + 3 * LAYER_BYTES, stage


@command.needs_mpirun
@pytest.mark.parametrize("flags", ["--zero 3", "--mesh tp=4", "--mesh pp=2 --zero 1", ""])
def test_a_dry_run_tells_the_peak(tmp_path, monkeypatch, flags):
    monkeypatch.chdir(tmp_path)
    Path("t.txt").write_text("to be or not to be, that is the question\n" * 20)
    flags = f"{LLAMA} --run-dir a --steps 2 {flags}"
    promised = re.search(r"memory of a rank +([\d,.]+) MiB", trained(f"{flags} --dry-run"))[1]
    peak = trained(flags)["peak_memory"]
    assert float(promised.replace(",", "")) * 2**20 == pytest.approx(peak, rel=0.2)


@command.needs_mpirun
def test_micro_batches_hold_only_their_own_activations(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("t.txt").write_text("to be or not to be, that is the question\n" * 2000)
    flags = "--model gpt --layers 4 --width 64 --context 128 --steps 1"

    def peak(batch, parts):
        split = f"--batch {batch} --micro-batches {parts} --run-dir {batch}-{parts}"
        return trained(f"{flags} {split}")["peak_memory"]

    whole = peak(256, 1)
    saved_by_a_smaller_batch = whole - peak(64, 1)
    assert saved_by_a_smaller_batch > 100 << 20
    assert whole - peak(256, 4) == pytest.approx(saved_by_a_smaller_batch, rel=0.2)


def test_a_recovery_holds_the_old_and_the_new_share():
    chosen = parser.parse(f"{MLP} --zero 2".split())

    def program(comm):
        dataset = load(chosen, comm)
        old = new_replica(chosen, dataset, comm)
        comm.barrier()
        if comm.rank == 0:
            tracemalloc.start()
        comm.barrier()
        transfer.rebuild_replica(old.settings, dataset, comm, old, set(range(RANKS)), None, False)

    try:
        threads.run(RANKS, program)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    share = (1 + 3 / RANKS) * MLP_BYTES
    assert share < peak / RANKS < 1.1 * share + 3 * MLP_LAYER_BYTES


@device.only_standin
@pytest.mark.parametrize("flags", ["--zero 3", "--mesh tp=2,pp=2"])
def test_a_simulated_gpu_holds_its_share_and_a_few_layers(tmp_path, monkeypatch, flags):
    monkeypatch.chdir(tmp_path)
    Path("t.csv").write_text("a,b,c\n" + "".join(f"{i},{i % 3},{i % 2}\n" for i in range(20)))

    def allocated(more):
        """cupy's pool frees nothing, so the sum of a rank's allocations is at least its peak."""
        chosen = parser.parse(
            f"{MLP} --data t.csv --label-column c --device cuda {flags} {more}".split()
        )
        gc.collect()
        device.library("cupy").get_default_memory_pool().free_all_blocks()  # of earlier runs
        with device.calls() as calls:
            account = train(RANKS, chosen)["memory"]
        sizes = [
            call.nbytes for call in calls if (call.kind, call.name) == ("allocation", "device")
        ]
        return sum(sizes) / RANKS, account

    tiny, _ = allocated("--run-dir tiny --steps 1 --hidden 8,8,8")
    share = 4 * MLP_BYTES / RANKS
    for steps in (1, 2):  # from the seed, and resumed
        peak, account = allocated(f"--run-dir run --resume auto --steps {steps}")
        assert 0.9 * share < peak - tiny <= 1.3 * share + 3 * MLP_LAYER_BYTES
        assert peak - tiny == pytest.approx(sum(account.values()), rel=0.2)
