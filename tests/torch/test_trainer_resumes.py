"""A preempted job of transformers' Trainer equals the undisturbed one, or is not requeued.

To test another version of transformers, put it on PYTHONPATH.
"""

import importlib.util
import json
import os
import re
import shutil
import sys
import types
from pathlib import Path

import pytest

from hpcai.errors import UsageError
from tests.support import command, shared_launch
from tests.support.pytorch.trainer_table import OTHER_DRAWS, TABLE
from tests.support.submit.slurm_cluster import Cluster, refused

LIBRARIES = ("torch", "accelerate", "transformers")
MISSING = [name for name in LIBRARIES if importlib.util.find_spec(name) is None]
pytestmark = [
    command.needs_mpirun,
    pytest.mark.slow,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

PROGRAMS = Path(__file__).with_name("programs")
VARIABLES = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
STEPS = range(1, 7)

PROMISED = (
    "manual",
    "accumulation",
    "save_only_model",
    "group_by_length",
    "on_epoch_begin",
    "residuals",
)

SET_UPS = [
    *(pytest.param(name, 2, marks=pytest.mark.promise) for name in PROMISED),
    *((name, 2) for name in TABLE if name not in PROMISED),
    *((name, 1) for name in TABLE),
]

FOLLOWS_ADVICE = """
import os, sys, time, torch, transformers
from transformers.trainer_utils import get_last_checkpoint
from hpcai.torch.frameworks.for_transformers import HOW_TO_RESUME

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

output_dir = sys.argv[1]
arguments = transformers.TrainingArguments(output_dir, max_steps=2, report_to=[])
while arguments.process_index == 0 and not os.path.exists(output_dir):
    time.sleep(0.1)
trainer = transformers.Trainer(Model(3, 1), arguments, train_dataset=[{"x": torch.ones(3)}] * 4)
exec(HOW_TO_RESUME.partition("and call ")[2])
"""


def launch(ranks, *words, **variables):
    program = ("-m", "hpcai.torch", PROGRAMS / "trainer_setups.py")
    return command.run(ranks, *words, program=program, limit=600, **VARIABLES, **variables)


def preempt_and_resume(ranks, folder, names):
    for phase in ("preempt", "resume"):
        code, _, err = launch(ranks, folder, phase, *names)
        assert code == 0, err


@pytest.fixture
def folder(request, name, ranks):
    """The folder of the case's set-up, with a cell for each step of a signal."""
    return shared_launch.folder_of_case(request, preempt_and_resume)


def on_two_ranks(name):
    return pytest.mark.parametrize("name, ranks", [(name, 2)])


def notes(folder, step, *kinds, rank=0):
    lines = (folder / f"{step}.{rank}.jsonl").read_text().splitlines()
    return [value for kind, value in map(json.loads, lines) if kind in kinds]


def warnings_in(values):
    return "\n".join(value for value in values if str(value).startswith("warning"))


def indices_by_epoch(folder, step, ranks):
    """Return the indices of the samples that all ranks together got in each epoch of 3 steps."""
    batches = [notes(folder, step, "samples", rank=rank) for rank in range(ranks)]
    return [
        sorted(int(row[0]) for own in batches for batch in own[first : first + 3] for row in batch)
        for first in (0, 3)
    ]


@pytest.mark.parametrize("name, ranks", SET_UPS)
def test_a_setup_resumes_whole_or_is_not_requeued(folder, name, ranks):
    def history(step):
        return [notes(folder, step, "samples", "rate", "weights", rank=r) for r in range(ranks)]

    for step in range(1, len(notes(folder, 0, "rate"))):
        assert notes(folder, step, "exit")[0] == [85, step]
    assert all(notes(folder, step, "weights") for step in STEPS)
    assert not list(folder.glob("*/_*"))
    differing = [step for step in STEPS if history(step) != history(0)]
    said = [warnings_in(notes(folder, step, "said")) for step in STEPS]
    assert bool(differing) == bool(TABLE[name])
    if TABLE[name] in (None, OTHER_DRAWS):
        assert not any(said)
    else:
        assert all(TABLE[name] in said[step - 1] for step in differing)
        assert all("not requeued" in said[step - 1] for step in differing)
    if TABLE[name] == OTHER_DRAWS:
        for step in STEPS:
            assert indices_by_epoch(folder, step, ranks) == [list(range(6 * ranks))] * 2


@on_two_ranks("save_only_model")
def test_the_checkpoint_has_the_program_s_own_arguments(folder):
    torch = pytest.importorskip("torch")
    path = folder / "1/checkpoint-1/training_args.bin"
    stored = torch.load(path, weights_only=False)
    assert (stored.save_only_model, stored.save_strategy) == (True, "steps")


@on_two_ranks("hub")
def test_the_checkpoint_is_uploaded_before_it_is_called_saved(folder):
    for step in STEPS[:-1]:
        values = notes(folder, step, "uploaded", "said")
        saved = next(index for index, text in enumerate(values) if "preempted: saved" in text)
        assert values[saved - 1] == f"checkpoint-{step}"


@pytest.mark.promise
@on_two_ranks("crash")
def test_a_resume_passes_over_a_checkpoint_that_trainer_did_not_finish(folder):
    for step in STEPS:
        assert notes(folder, step, "crash") == [step]
        assert f"checkpoint-{step} is half-written" in warnings_in(notes(folder, step, "said"))
        assert notes(folder, step, "weights") == notes(folder, 0, "weights")


@on_two_ranks("leave")
def test_a_program_that_leaves_in_on_save_resumes_there(folder):
    for step in STEPS[:-1]:
        assert notes(folder, step, "crash") == [step]
        assert "may be absent" in warnings_in(notes(folder, step, "said"))
        for kind in "rate", "weights":
            assert notes(folder, step, kind) == notes(folder, 0, kind)
        assert not list(folder.glob(f"{step}/_*"))


def test_the_advice_works_at_a_first_start_with_a_slow_rank_0(tmp_path):
    (tmp_path / "train.py").write_text(FOLLOWS_ADVICE)
    program = ("-m", "hpcai.torch", tmp_path / "train.py")
    code, _, err = command.run(2, tmp_path / "out", program=program, **VARIABLES)
    assert code == 0, err
    assert (tmp_path / "out" / "checkpoint-2").is_dir()


def folder_with(path, states, **options):
    """Return a TrainerFolder whose checkpoints have these texts as their trainer_state.json."""
    from hpcai.torch.frameworks.trainer_folder import TrainerFolder

    for step, text in states.items():
        (path / f"checkpoint-{step}").mkdir()
        if text:
            (path / f"checkpoint-{step}" / "trainer_state.json").write_text(text)
    rank = {"world_size": 1, "process_index": 0, "should_save": True}
    options = {
        "save_total_limit": None,
        "save_only_model": False,
        "save_strategy": "steps",
        "max_steps": 9,
    } | options
    trainer = types.SimpleNamespace(
        args=types.SimpleNamespace(output_dir=path, **rank, **options),
        model=types.SimpleNamespace(parameters=list),
        train_dataset=None,
        state=types.SimpleNamespace(best_model_checkpoint=None),
    )
    return TrainerFolder(trainer)


def test_a_resume_passes_over_checkpoints_without_a_whole_state(tmp_path):
    folder = folder_with(tmp_path, {8: "{}", 9: "{}", 10: '{"epo', 11: None})
    assert folder.choose_whole(True) == str(tmp_path / "checkpoint-9")
    assert len(list(tmp_path.glob("checkpoint-*"))) == 2


def test_a_half_written_checkpoint_that_nothing_can_replace_is_refused_and_kept(tmp_path):
    folder = folder_with(tmp_path, {5: "{}"}, save_total_limit=1)
    (tmp_path / "checkpoint-5/rng_state_0.pth").touch()
    marker = tmp_path / "_writing-checkpoint-5.1"
    marker.touch()
    with pytest.raises(UsageError, match="save_total_limit=2"):
        folder.choose_whole(True)
    with pytest.raises(UsageError, match="an earlier one"):
        folder_with(tmp_path / "other", {}).choose_whole(tmp_path / "checkpoint-5")
    marker.unlink()
    assert folder.choose_whole(True) == str(tmp_path / "checkpoint-5")


def write_marked(checkpoint):
    """Write Trainer's files of two ranks after their markers, which stay."""
    import safetensors.torch
    import torch

    for rank in range(2):
        marker = checkpoint.with_name(f"_writing-{checkpoint.name}.{rank}")
        marker.touch()
        os.utime(marker, (2, 2))
    safetensors.torch.save_file({"weight": torch.ones(9)}, checkpoint / "model.safetensors")
    for name in "optimizer.pt", "_residuals.pt", "rng_state_0.pth", "rng_state_1.pth":
        torch.save({}, checkpoint / name)
    (checkpoint / "trainer_state.json").write_text("{}")


def saved_by_a_preempted_start(path, step):
    folder = folder_with(path, {})
    folder.begin(step)
    folder.note_saved(step, is_preempted=True)
    folder.abandon(SystemExit(85))


DAMAGES = {
    "absent": Path.unlink,
    "cut": lambda path: path.write_bytes(path.read_bytes()[:-1]),
    "of an earlier save": lambda path: os.utime(path, (1, 1)),
}


@pytest.mark.parametrize(
    "name, damage",
    [
        *((name, how) for name in ("trainer_state.json", "rng_state_1.pth") for how in DAMAGES),
        ("model.safetensors", "cut"),
        ("optimizer.pt", "cut"),
        ("_residuals.pt", "cut"),
    ],
)
def test_a_marked_checkpoint_is_resumed_only_with_all_files_of_trainer(tmp_path, name, damage):
    folder = folder_with(tmp_path, {3: "{}", 5: None})
    write_marked(tmp_path / "checkpoint-5")
    assert folder.choose_whole(True) == str(tmp_path / "checkpoint-5")
    DAMAGES[damage](tmp_path / "checkpoint-5" / name)
    assert folder.choose_whole(True) == str(tmp_path / "checkpoint-3")


def test_a_checkpoint_that_was_set_aside_is_never_deleted(tmp_path):
    for _ in range(3):
        assert folder_with(tmp_path, {5: None}).choose_whole(True) is None
    assert len(list(tmp_path.glob("_half-written-checkpoint-5*"))) == 3


@pytest.mark.parametrize(
    "before, now, is_kept",
    [
        ("ema-3.json", "ema-5.json", True),
        ("ema.json", "other.json", False),
        ("extra/ema.json", "ema.json", False),
        ("ema.json", "ema.json cut", False),
        ("rng_state_7.pth", "ema.json", True),
    ],
)
def test_a_marked_checkpoint_needs_the_files_of_the_one_before(tmp_path, before, now, is_kept):
    folder = folder_with(tmp_path, {3: "{}", 5: None})
    (tmp_path / "checkpoint-3/extra").mkdir()
    (tmp_path / "checkpoint-3" / before).write_text("{}")
    saved_by_a_preempted_start(tmp_path, 3)
    write_marked(tmp_path / "checkpoint-5")
    (tmp_path / "checkpoint-5" / now.split()[0]).write_text("{" if "cut" in now else "{}")
    assert folder.choose_whole(True) == str(tmp_path / f"checkpoint-{5 if is_kept else 3}")
    assert (tmp_path / "_half-written-checkpoint-5").exists() != is_kept


def test_a_file_that_was_added_to_the_one_before_is_not_missed(tmp_path):
    folder = folder_with(tmp_path, {3: "{}", 5: None})
    saved_by_a_preempted_start(tmp_path, 3)
    (tmp_path / "checkpoint-3/results.json").write_text("{}")
    write_marked(tmp_path / "checkpoint-5")
    assert folder.choose_whole(True) == str(tmp_path / "checkpoint-5")


def test_a_checkpoint_that_cannot_be_listed_is_recorded(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError("a stale file handle")

    folder_with(tmp_path, {3: "{}"})
    monkeypatch.setattr(Path, "rglob", fail)
    saved_by_a_preempted_start(tmp_path, 3)
    monkeypatch.setenv("HPCAI_RESUME", "auto")
    assert folder_with(tmp_path, {}).own_checkpoint() == str(tmp_path / "checkpoint-3")


def test_a_marked_checkpoint_moves_aside_with_its_record(tmp_path):
    folder = folder_with(tmp_path, {3: "{}", 5: None})
    record = tmp_path / "_hpcai-training-other.json"
    record.write_text(json.dumps({"checkpoint": "checkpoint-3", "step": 3}))
    write_marked(tmp_path / "checkpoint-5")
    for marker in tmp_path.glob("_writing-*"):
        marker.write_text(record.name)
        os.utime(marker, (2, 2))
    shutil.rmtree(tmp_path / "checkpoint-3")  # by save_total_limit
    folder.choose_whole(None)
    assert json.loads(record.read_text())["checkpoint"] == "_unfinished-1/checkpoint-5"


def test_a_job_that_has_left_in_on_save_is_given_that_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setenv("HPCAI_JOB_FILE", str(tmp_path / "job"))
    folder = folder_with(tmp_path, {})
    folder.begin(0)
    folder_with(tmp_path, {3: "{}", 5: None})
    folder.note_saved(3)
    folder.begin_writing(5)
    monkeypatch.setenv("HPCAI_RESTARTS", "1")
    assert folder.own_checkpoint() == str(tmp_path / "checkpoint-3")
    (tmp_path / "checkpoint-5/trainer_state.json").write_text("{}")
    assert folder.own_checkpoint() == str(tmp_path / "checkpoint-5")
    folder.finish()


def test_each_job_whose_step_is_noted_without_a_record_resumes(tmp_path, monkeypatch):
    folder_with(tmp_path, {5: "{}", 9: "{}"})
    steps = {f"{tmp_path}/first": 5, f"{tmp_path}/second": 9}
    (tmp_path / "_hpcai-job.json").write_text(json.dumps(steps))
    for job_file, step in steps.items():
        monkeypatch.setenv("HPCAI_JOB_FILE", job_file)
        monkeypatch.setattr("hpcai.run.queue.ownership._ended", {})  # as in a new process
        folder = folder_with(tmp_path, {})
        assert folder.choose_whole(None) == str(tmp_path / f"checkpoint-{step}")
        folder.abandon(SystemExit(85))
    assert not (tmp_path / "_hpcai-job.json").exists()


@pytest.mark.parametrize("max_steps, stays", [(9, False), (5, True)])
def test_a_fresh_start_moves_only_an_unfinished_training_aside(tmp_path, max_steps, stays):
    state = json.dumps({"global_step": 5, "max_steps": max_steps})
    folder_with(tmp_path, {3: "{}", 5: state}).choose_whole(None)
    assert len(list(tmp_path.glob("checkpoint-*" if stays else "_unfinished-1/*"))) == 2


def test_a_checkpoint_of_an_epoch_s_last_step_is_followed_by_the_epoch_s_end(tmp_path):
    name = "leave_before_epoch_end"
    for phase, restarts in ("preempt", "0"), ("resume", "1"):
        code, _, err = launch(2, tmp_path, phase, name, HPCAI_RESTARTS=restarts)
        assert code == 0, err
    assert notes(tmp_path / name, 3, "crash") == [3]
    for kind in "evaluated", "rate":
        assert notes(tmp_path / name, 3, kind) == notes(tmp_path / name, 0, kind)
    assert notes(tmp_path / name, 3, "shrunk") == [3, 6]


@pytest.mark.parametrize(
    "name, ranks_before, words",
    [
        ("manual", 2, "global batch size and dataset length (4, 12)"),
        ("model_only_crash", 1, "which save_only_model wrote"),
    ],
)
def test_only_the_user_s_word_resumes_with_a_loss(tmp_path, name, ranks_before, words):
    code, _, err = launch(ranks_before, tmp_path, "preempt", name)
    assert code == 0, err
    code, _, err = launch(1, tmp_path, "resume", name, HPCAI_RESTARTS="1")
    assert code != 0
    assert words in err
    code, _, err = launch(1, tmp_path, "resume", name, HPCAI_RESTARTS="1", HPCAI_RESUME="auto")
    assert code == 0, err
    assert all(notes(tmp_path / name, step, "weights") for step in STEPS)


def write_model_and_texts(folder):
    import tokenizers
    import transformers

    words = {word: index for index, word in enumerate(["<eos>", *"0123456789"])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "<eos>"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    fast = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<eos>")
    fast.save_pretrained(folder / "model")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(words), num_hidden_layers=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    (folder / "texts").mkdir()
    lines = [json.dumps({"text": " ".join(str(7**power))}) for power in range(5, 33)]
    (folder / "texts" / "train.jsonl").write_text("\n".join(lines))


def test_the_sft_script_of_trl_finishes_after_three_preemptions_under_slurm(tmp_path, request):
    trl = importlib.util.find_spec("trl")
    if why := refused() if trl else "not installed: trl":
        pytest.skip(why)
    write_model_and_texts(tmp_path)
    script = [
        str(Path(trl.origin).with_name("scripts") / "sft.py"),
        f"--model_name_or_path={tmp_path}/model",
        f"--dataset_name={tmp_path}/texts",
        *("--max_steps=300", "--per_device_train_batch_size=2", "--learning_rate=0.01"),
        *("--use_cpu", "--bf16=false", "--report_to=none", "--disable_tqdm=true"),
    ]
    variables = VARIABLES | {"HF_HOME": str(tmp_path / "cache"), "PYTHONUNBUFFERED": "1"}
    program = ("-m", "hpcai.torch", *script)
    code, _, err = command.run(2, f"--output_dir={tmp_path}/whole", program=program, **variables)
    assert code == 0, err

    def log():
        return "".join(path.read_text() for path in tmp_path.glob("*.log"))

    slurm = Cluster()
    request.addfinalizer(slurm.close)
    submit = [sys.executable, "-m", "hpcai.submit", "--nodes=2", f"--log-dir={tmp_path}", "--"]
    words = [*submit, "hpcai", "torch", *script, "--output_dir=out"]
    job = slurm.say(*words, env=command.environment(**variables), cwd=tmp_path).split()[1]
    job = job.strip(",")
    for restarts in range(3):
        start = f"(restarts: {restarts})"
        command.wait_for(lambda: "'loss'" in log().partition(start)[2])  # noqa: B023
        slurm.run("scancel", "--batch", "--signal=USR1", job)
        slurm.starts_again(job, 150, restarts + 1)
    assert slurm.ends(job, 200) == "COMPLETED", log()
    assert len(set(re.findall(r"preempted: saved \S+ after step (\d+)", log()))) == 3, log()
    assert "hpcai.torch: warning" not in log()
    weights = [(tmp_path / name / "model.safetensors").read_bytes() for name in ("out", "whole")]
    assert weights[0] == weights[1]
