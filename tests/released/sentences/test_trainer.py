"""Programs that relied on the pages about the trainer, its checkpoints and its options."""

import json
import statistics

import numpy as np
import pytest

from tests.support.sentences import kept_by

PRELUDE = """
import errno, glob, json, os, shutil, signal, sys, threading, time
import numpy as np
import hpcai

class Dropout:
    parameters = {"w": np.zeros((6, 1))}

    def predict(self, p, x):
        return x @ p["w"]

    def loss_and_gradients(self, p, x, target):
        x = x * (np.random.random(x.shape) < 0.5) * 2
        error = x @ p["w"] - target
        return (error**2).mean() / 2, {"w": x.T @ error / len(x)}

X = np.random.default_rng(0).normal(size=(640, 6))
Y = X.sum(1, keepdims=True)

def fit(model=Dropout(), **options):
    options = {"batch": 16, "lr": 0.05, "run_dir": "run"} | options
    (weights,) = hpcai.fit(model, (X, Y, X, Y), **options).parameters.values()
    return weights

def set_quota(room):
    def refuse(event, arguments):
        path = str(arguments[0]) if event == "open" else ""
        is_new = path.endswith("manifest.json") and arguments[2] & os.O_CREAT
        if is_new and len(glob.glob("run/checkpoints/step-*")) >= room():
            print("REFUSED")
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT), path)

    sys.addaudithook(refuse)

def in_a_job_with_steps_of_five_minutes():
    os.environ["SLURM_JOB_ID"] = "7"
    timer = threading.Timer
    threading.Timer = lambda seconds, *rest, **named: timer(seconds / 6000, *rest, **named)
    return {"after_step": lambda *_: time.sleep(0.05)}
"""

TRAIN = "hpcai train --hidden 8"


def python(version, folder, program, launcher="", **variables):
    (folder / "program.py").write_text(PRELUDE + program)
    return version.output(f"{launcher} python program.py", folder, **variables)


def stored(run):
    return sorted(int(path.name[5:]) for path in run.glob("checkpoints/step-*"))


def summary(run):
    return json.loads((run / "summary.json").read_text())


@kept_by("0.6.0")
def test_milestones_outlast_slow_steps_and_a_passing_quota(version, tmp_path):
    """0.6, training/resume.md: "If a checkpoint cannot be written, the run warns and trains on."

    0.7 deleted the milestones, in vain.
    """
    program = """
steps = []
set_quota(lambda: 0 if 17 <= len(steps) < 28 else 99)
slow = in_a_job_with_steps_of_five_minutes()["after_step"]
note = lambda *_: (slow(), steps.append(1))
fit(steps=35, checkpoint_steps=5, keep_checkpoints=9, after_step=note)
"""
    assert "REFUSED" in python(version, tmp_path, program)
    assert {5, 10, 15, 35} <= set(stored(tmp_path / "run"))


@kept_by("0.6.0", "0.7.0")
def test_a_job_with_room_for_its_two_checkpoints_finishes(version, tmp_path):
    """0.7, training/resume.md: "So room for two checkpoints is enough"."""
    program = """
set_quota(lambda: 2)
fit(steps=20, checkpoint_steps=10, **in_a_job_with_steps_of_five_minutes())
"""
    python(version, tmp_path, program)
    # 0.7 let the checkpoints of every 10 minutes displace that of step 10
    assert stored(tmp_path / "run")[-1] == 20
    assert version.number == "0.7.0" or stored(tmp_path / "run") == [10, 20]


@kept_by("0.7.0")
def test_a_full_disk_costs_no_step_of_a_run_that_keeps_what_fits(version, tmp_path):
    """0.7, training/resume.md: "the run removes its oldest checkpoint, [...] and writes again".

    0.7 did so with any keep_checkpoints. The number that fits now says that the oldest may go.
    """
    program = "set_quota(lambda: 3); fit(steps=30, checkpoint_steps=5, keep_checkpoints=3)"
    assert "REFUSED" in python(version, tmp_path, program)
    assert stored(tmp_path / "run") == [20, 25, 30]


@kept_by("0.7.0")
def test_minutes_that_are_given_make_a_series(version, tmp_path):
    """0.7, training/resume.md: "it also saves when 10 minutes have passed [...] It keeps the last 2"."""
    program = """
slow = in_a_job_with_steps_of_five_minutes()
fit(steps=30, checkpoint_minutes=10, keep_checkpoints=3, **slow)
"""
    python(version, tmp_path, program)
    assert len(stored(tmp_path / "run")) == 3


SIGNAL_IN_A_LONG_STEP = """
class Slow(Dropout):
    calls = []

    def loss_and_gradients(self, p, x, target):
        if len(x) == 8:  # a micro-batch, and no trial
            self.calls.append(1)
            if len(self.calls) == SIGNALED_CALL:
                signal.raise_signal(signal.SIGUSR1)
                time.sleep(0.8)
        return super().loss_and_gradients(p, x, target)

np.random.seed(0)
try:
    fit(Slow(), steps=4, micro_batches=2, resume="auto", **OPTIONS)
except hpcai.Preempted:
    pass
"""


@kept_by("0.6.0")
def test_each_allocation_completes_its_only_step(version, tmp_path):
    """0.6, training/resume.md: a job that "computes a step | completes that step, and saves it".

    Since 0.7 that takes an option.
    """
    options = {} if version.number == "0.6.0" else {"complete_step": True}
    for step in 1, 2:
        program = f"SIGNALED_CALL, OPTIONS = 1, {options}{SIGNAL_IN_A_LONG_STEP}"
        python(version, tmp_path, program)
        assert stored(tmp_path / "run")[-1] == step


@kept_by("0.7.0")
def test_a_dropped_step_leaves_no_trace(version, tmp_path):
    """0.7, training/resume.md: it "drops that step after the micro-batch, and saves the step before"."""
    python(version, tmp_path, f"SIGNALED_CALL, OPTIONS = 3, {{}}{SIGNAL_IN_A_LONG_STEP}")
    assert stored(tmp_path / "run") == [1]
    comparison = """
resumed = fit(Slow(), steps=4, micro_batches=2, resume="auto")
np.random.seed(0)
assert (resumed == fit(Slow(), steps=4, micro_batches=2, run_dir="whole")).all()
"""
    program = f"SIGNALED_CALL, OPTIONS = 0, {{}}{SIGNAL_IN_A_LONG_STEP}{comparison}"
    python(version, tmp_path, program)


@kept_by("0.7.0")
def test_a_branch_continues_the_generators(version, tmp_path):
    """0.7, training/resume.md: "If your own model draws from the global generators [...] the checkpoint has them." """
    program = """
np.random.seed(0)
whole = fit(steps=16, checkpoint_steps=8)
np.random.seed(0)
assert (whole == fit(steps=16, resume="run/checkpoints/step-000000008", run_dir="branch")).all()
np.random.seed()
shutil.copytree("run/checkpoints/step-000000008", "copy/checkpoints/step-000000008")
assert (whole == fit(steps=16, resume="auto", run_dir="copy")).all()
"""
    python(version, tmp_path, program)


@kept_by("0.6.0")
def test_branches_without_a_seed_differ(version, tmp_path):
    """0.6, training/resume.md: `--resume PATH` "Continues from that checkpoint", which had no generators."""
    program = """
fit(steps=8)
a, b = (fit(steps=16, resume="run/checkpoints/step-000000008", run_dir=name) for name in "ab")
assert (a != b).any()
"""
    python(version, tmp_path, program)


@kept_by("0.6.0", "0.7.0")
def test_a_resume_of_another_runs_end_changes_nothing_there(version, tmp_path):
    """0.6 and 0.7, training/resume.md: `--resume PATH` "Continues from that checkpoint"."""
    version.output(f"{TRAIN} --steps 5 --run-dir a", tmp_path)
    files = [path for path in tmp_path.glob("a/**/*") if path.is_file()]
    before = [path.read_bytes() for path in files]
    again = f"{TRAIN} --steps 5 --run-dir b --resume a/checkpoints/step-000000005"
    version.output(f"{again}; {again}", tmp_path)
    assert [path.read_bytes() for path in files] == before
    assert summary(tmp_path / "b")["test_loss"] == summary(tmp_path / "a")["test_loss"]


@kept_by("0.6.0", "0.7.0")
def test_a_resume_skips_each_kind_of_corrupt_checkpoint(version, tmp_path):
    """0.6 and 0.7, training/resume.md: `--resume auto` "skips a corrupt checkpoint, and names it"."""
    train = f"{TRAIN} --steps 7 --checkpoint-steps 1 --keep-checkpoints 9 --run-dir run"
    damage = """
        cd run/checkpoints
        rm step-*7/shard*
        truncate -s 9 step-*6/shard*
        truncate -s 0 step-*5/*.json
        truncate -s 999 step-*5/*.json
        printf damaged | dd of=$(echo step-*4/shard*) bs=1 seek=900 conv=notrunc
        shard=$(echo step-*3/shard*); rm $shard; mkdir $shard
        cd ../..
    """
    printed = version.output(f"{train}; {damage} {train} --resume auto 2>&1", tmp_path)
    assert "after step 2 " in printed


@kept_by("0.7.0")
def test_a_requeued_script_may_create_the_jobs_file(version, tmp_path):
    """0.7, training/resume.md: "add `export HPCAI_JOB_FILE=.job-$SLURM_JOB_ID`" to your batch script.

    The script tries whether it may write there. Its first allocation ended before any checkpoint.
    """
    script = "export HPCAI_JOB_FILE=.job-$SLURM_JOB_ID; touch $HPCAI_JOB_FILE"
    train = f"{TRAIN} --steps 3 --run-dir run --resume auto"
    version.output(f"{script}; {train}", tmp_path, SLURM_JOB_ID="7", SLURM_RESTART_COUNT="1")
    assert stored(tmp_path / "run") == [3]


@kept_by("0.7.0")
def test_paths_of_a_configuration_are_expanded(version, tmp_path):
    """0.7, reference/options.md: "A path in that file may have `~`, `$SCRATCH` or `${SCRATCH}`"."""
    (tmp_path / "a.yaml").write_text("run_dir: ~/$WHO/a\nmetrics_file: ${WHO}.jsonl\n")
    (tmp_path / "$WHO/a").mkdir(parents=True)  # as a failed start of 0.6 leaves it
    train = f"{TRAIN} --config a.yaml --resume auto --steps"
    version.output(f"{train} 2; {train} 4", tmp_path, WHO="ann", HOME=str(tmp_path))
    assert stored(tmp_path / "ann/a") == [2, 4]
    assert len((tmp_path / "ann.jsonl").read_text().splitlines()) == 4


@kept_by("0.6.0")
def test_a_stored_run_at_a_path_with_a_dollar_continues(version, tmp_path):
    """0.6, reference/options.md: an option can stand "in a YAML file that `--config FILE` names"."""
    (tmp_path / "a.yaml").write_text("run_dir: ~/$WHO/a\n")
    script = (
        f"{TRAIN} --run-dir '~/$WHO/a' --steps 2; {TRAIN} --config a.yaml --resume auto --steps 4"
    )
    version.output(script, tmp_path, WHO="ann", HOME=str(tmp_path))
    assert stored(tmp_path / "$WHO/a") == [2, 4]


@kept_by("0.6.0", "0.7.0")
def test_sums_of_bf16_can_be_rounded_once_and_learn_alike(version, tmp_path):
    """0.6, training/parallelism.md: "Sums are always f32".

    Since 0.7 a node's sum is rounded, unless the algorithm is mpi. 256 + 1 is 256 in bf16.
    """
    program = """
comm = hpcai.init()

def gradients(params, grads, cache, dy):
    grads["w"][...] = (256, 1, -256, 0)[comm.rank]

def model(data):
    same = lambda params, cache, x: x
    parameters = {"w": hpcai.nn.Parameter((200_000,), 0.0, "constant")}
    layer = hpcai.nn.Layer("cancelling", parameters, same, same, gradients)
    layers = hpcai.nn.flatten(), hpcai.nn.linear("out", outputs=10), layer
    return hpcai.nn.sequential("own", *layers, inputs=data.shape, loss=hpcai.nn.softmax_cross_entropy())

def is_rounded_once(**options):
    trained = hpcai.fit(model, "digits", steps=1, dtype="bf16", optimizer="sgd", **options)
    (weights,) = (one for one in trained.parameters.values() if one.size == 200_000)
    return (weights < 0).all()

assert is_rounded_once(run_dir="mpi", allreduce_algorithm="mpi")
assert is_rounded_once(run_dir="default") == (hpcai.__version__ == "0.6.0")
for dtype in "f32", "bf16", "f16":
    hpcai.fit("mlp", "digits", steps=40, dtype=dtype, run_dir=dtype)
"""
    python(version, tmp_path, program, "mpirun -n 4", HPCAI_RANKS_PER_NODE="2")
    exact, *rounded = (summary(tmp_path / name)["test_loss"] for name in ("f32", "bf16", "f16"))
    assert rounded == pytest.approx([exact, exact], rel=0.01)


@kept_by("0.6.0", "0.7.0")
def test_a_whole_member_can_be_a_sample(version, tmp_path):
    """0.6, training/fields.md: in "any other ensemble" the first dim has the samples.

    Since 0.7 that takes --sample-dim member on a projected grid, which a stored run remembers.
    """
    xarray = pytest.importorskip("xarray")
    air = np.random.default_rng(0).normal(size=(10, 4, 8, 8)).astype("f4")
    dims = "member", "time", "y", "x"
    xarray.Dataset({"air": (dims, air), "soil": (dims, air.cumsum(1))}).to_netcdf(tmp_path / "a.nc")
    train = f"{TRAIN} --data a.nc --label-column soil --batch 2 --run-dir run --resume auto"
    option = "" if version.number == "0.6.0" else "--sample-dim member"
    version.output(f"{train} --epochs 1 {option}; {train} --epochs 2", tmp_path)
    assert summary(tmp_path / "run")["steps"] == 8


@kept_by("0.7.0")
def test_the_held_out_fraction_of_a_tables_files(version, tmp_path):
    """0.7, training/resume.md: for "the loader's files, `--test-fraction` sets that share"."""
    rows = np.random.default_rng(0).normal(size=(100, 3)).tolist()
    lines = [json.dumps(dict(zip("aby", row, strict=True))) for row in rows]
    (tmp_path / "a.jsonl").write_text("\n".join(lines))
    train = f"{TRAIN} --label-column y --batch 10 --epochs 1"
    script = f"{train} --data data-files:a.jsonl --test-fraction 0.5 --run-dir half"
    version.output(f"{script}; {train} --data csv:a.jsonl --run-dir fifth", tmp_path)
    assert [summary(tmp_path / name)["steps"] for name in ("half", "fifth")] == [5, 8]


@kept_by("0.6.0", "0.7.0")
def test_a_fresh_run_takes_the_tokenizer_in_its_own_directory(version, tmp_path):
    """0.6 and 0.7, training/resume.md: without --resume a run "moves the earlier run's files".

    The tokenizer that the command names is none of them.
    """
    tokenizers = pytest.importorskip("tokenizers")
    text = "the quick brown fox jumps over the lazy dog\n" * 200
    (tmp_path / "a.txt").write_text(text)
    (tmp_path / "run").mkdir()
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([text], vocab_size=270, show_progress=False)
    path = tmp_path / "run/tokenizer.json"
    tokenizer.save(str(path))
    before = path.read_bytes()
    train = (
        "hpcai train --model gpt --layers 1 --width 16 --heads 2 --context 8 --batch 4 --steps 2 "
        "--data text:a.txt --tokenizer run/tokenizer.json --run-dir run"
    )
    version.output(f"{train}; {train}", tmp_path)
    assert path.read_bytes() == before


@kept_by("0.6.0", "0.7.0")
def test_the_files_of_metrics_may_lie_beside_the_data_and_are_replaced(version, tmp_path):
    """0.6 and 0.7, training/monitor.md: summary.json has "options, final metrics and times"."""
    (tmp_path / "data").mkdir()
    x = np.random.default_rng(0).normal(size=(100, 3))
    np.savez(tmp_path / "data/a.npz", x=x, y=x.sum(1))
    outputs = "--metrics-file data/a.jsonl --trace-file data/a.json --run-dir run"
    train = f"{TRAIN} --data a.npz --data-dir data --batch 10 --steps 31 {outputs}"
    version.output(f"{train}; {train}", tmp_path)
    steps = [*map(json.loads, (tmp_path / "data/a.jsonl").read_text().splitlines())]
    assert len(steps) == 31
    median = statistics.median(step["step_ms"] for step in steps)
    assert summary(tmp_path / "run")["step_ms"] == pytest.approx(median, abs=1e-3)
