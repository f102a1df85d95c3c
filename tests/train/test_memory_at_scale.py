"""The law of memory at Llama 3's proportions: a job's peak is what one rank's --dry-run has said.

Python and the data count on neither side. `pytest -s` prints the ratios.
"""

import functools
import gc
import json
import re
from pathlib import Path

import pytest

from hpcai.comm import threads
from hpcai.train.options import parser
from hpcai.train.rehearsal import dry_run
from tests.support import command, device
from tests.support.train import llama_files
from tests.support.train.loop import train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment"), command.needs_mpirun]

MAX_RATIO = 1.25
MIN_RATIO = 0.7

TEXT = "--data text:t.txt --tokenizer small.json"
SCALED = f"{TEXT} --model llama --layers 32 --width 128 --heads 8 --kv-heads 2 --hidden-width 448"
"""Llama-3-8B with 1/32 of its width and of its vocabulary."""

NARROW = "--model llama --layers 16 --width 64 --heads 4 --kv-heads 1 --hidden-width 224"
VOCABULARY = f"--data text:t.txt --tokenizer large.json {NARROW} --context 1024"
STAGES = "--context 512 --batch 4 --micro-batches 4 --mesh pp=2 --pipeline-schedule"
LONG = f"--data text:long.txt {NARROW} --context 8192 --batch 1 --steps 1"
CHAT = "--data chat:c.jsonl --context 1024 --batch 1 --steps 40"
GPT = "--model gpt --layers 16 --width 128 --heads 2"
GEMMA = '{"window":256,"score_cap":50,"logit_cap":30,"post_norms":true,"head_norm":true}'
LORA = "--data text:short.txt --weights hf --lora-rank 8 --context 32 --batch 4 --zero 3"

JOBS = {  # ranks, nodes, options
    "vocabulary": (1, 1, f"{VOCABULARY} --batch 1"),
    "vocabulary-pp": (2, 1, f"{VOCABULARY} --batch 2 --micro-batches 2 --mesh pp=2 --steps 1"),
    "vocabulary-zero": (2, 2, f"{VOCABULARY} --batch 2 --zero 3 --recompute --dtype bf16"),
    "long": (1, 1, f"{LONG} --layers 8"),
    "long-recompute": (1, 1, f"{LONG} --layers 8 --recompute"),
    "gpipe": (2, 1, f"{SCALED} {STAGES} gpipe"),
    "1f1b": (2, 1, f"{SCALED} {STAGES} 1f1b"),
    "interleaved": (2, 1, f"{SCALED} {STAGES} interleaved"),
    "zb-h1": (2, 1, f"{SCALED} {STAGES} zb-h1 --steps 1"),
    "interleaved-recompute": (2, 1, f"{SCALED} {STAGES} interleaved --recompute"),
    "zb-h1-gpt": (2, 1, f"{TEXT} {GPT} {STAGES} zb-h1 --tied --dropout 0.1"),
    "tp": (2, 1, f"{SCALED} --context 512 --batch 2 --mesh tp=2 --dtype bf16"),
    "zero": (4, 2, f"{SCALED} --context 512 --batch 4 --zero 3 --recompute --dtype bf16"),
    "conversations": (1, 1, f"{CHAT} {NARROW}"),
    "conversations-gpt": (1, 1, f"{CHAT} {GPT}"),
    "short-last-batch": (1, 1, f"{TEXT} {NARROW} --context 256 --batch 26"),
    "evaluation": (1, 1, f"{VOCABULARY} --context 16 --batch 1"),
    "windows-and-caps": (1, 1, f"{TEXT} {NARROW} --context 1024 --batch 1 --architecture {GEMMA}"),
    "generation": (1, 1, f"{VOCABULARY} --batch 1 --steps 1 --sample-bytes 2"),
    "teacher": (1, 1, f"{TEXT} {NARROW} --context 512 --batch 4 --teacher teacher"),
    "lora-apart": (2, 2, LORA),
    "lora-shared": (4, 2, LORA),
    "lora-pp": (2, 2, f"{LORA} --mesh pp=2"),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("llama")
    llama_files.write_tokenizer(folder / "small.json", 128_256 // 32)
    llama_files.write_tokenizer(folder / "large.json", 128_256)
    for name, words in {"short": 400, "t": 12_000, "long": 15_000}.items():
        llama_files.write_text(folder / f"{name}.txt", words)
    llama_files.write_conversations(folder / "c.jsonl", 300, 1024)
    llama_files.write_model(folder / "hf", layers=32, width=512, heads=4, tokens=128_256 // 8)
    return folder


def trained(ranks, nodes, flags):
    arguments = f"{flags} --run-dir run".split()
    code, _, err = command.run(ranks, *arguments, HPCAI_RANKS_PER_NODE=str(ranks // nodes))
    assert code == 0, err
    return json.loads(Path("run/summary.json").read_text())


@functools.cache
def process_bytes(ranks, nodes, tokenizer):
    """Return the memory of a rank without a model."""
    tiny = "--model llama --layers 1 --width 4 --heads 1 --context 4 --batch 4 --steps 1"
    summary = trained(ranks, nodes, f"--data text:short.txt {tokenizer} {tiny}")
    return summary["peak_memory"] - sum(summary["memory"].values())


@pytest.mark.parametrize("name", JOBS)
def test_the_peak_is_what_one_rank_has_predicted(folder, monkeypatch, capsys, name):
    ranks, nodes, flags = JOBS[name]
    monkeypatch.chdir(folder)
    flags = f"--optimizer adamw --steps 2 {flags}"
    if name == "teacher":
        trained(1, 1, f"{SCALED} --context 512 --batch 1 --steps 1")
        Path("run").rename("teacher")
    sized = f"{flags} --dry-run --job-ranks {ranks} --job-nodes {nodes}"
    dry_run.run(parser.parse(sized.split()), threads.alone())
    line = re.search(r"rank +(\S+) MiB.*Python and data (\S+)", capsys.readouterr().out)
    total, python = (float(text.replace(",", "")) * 2**20 for text in line.groups())

    tokenizer = "".join(re.findall(r"--tokenizer \S+", flags))
    summary = trained(ranks, nodes, flags)
    peak = summary["peak_memory"] - process_bytes(ranks, nodes, tokenizer)
    ratios = [peak / (total - python), peak / sum(summary["memory"].values())]
    with capsys.disabled():
        print(f"{name}: {peak >> 20} MiB; {ratios[0]:.2f} of the dry run, {ratios[1]:.2f} summary")
    assert MIN_RATIO <= min(ratios) <= max(ratios) <= MAX_RATIO, (line[0], summary["memory"])


@device.only_standin
@pytest.mark.parametrize("flags", ["--dtype bf16", "--recompute --batch 2 --micro-batches 2"])
def test_a_simulated_gpu_allocates_what_is_counted(folder, monkeypatch, flags):
    monkeypatch.chdir(folder)

    def allocated(model):
        """cupy's pool frees nothing, so the sum of the allocations is the peak."""
        common = f"{TEXT} {NARROW} --device cuda --batch 1 --steps 1 --eval-samples 1 --run-dir gpu"
        gc.collect()
        device.library("cupy").get_default_memory_pool().free_all_blocks()
        with device.calls() as calls:
            account = train(1, parser.parse(f"{common} {flags} {model}".split()))["memory"]
        made = (call for call in calls if (call.kind, call.name) == ("allocation", "device"))
        return sum(call.nbytes for call in made), sum(account.values())

    tiny_peak, tiny_account = allocated("--layers 1 --width 16 --hidden-width 16 --context 8")
    peak, account = allocated("--layers 8 --context 256")
    ratio = (peak - tiny_peak + tiny_account) / account
    print(f"GPU {flags}: {peak >> 20} MiB; {ratio:.2f} of the summary")
    assert MIN_RATIO <= ratio <= MAX_RATIO
