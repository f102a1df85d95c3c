"""The remarks that a run prints about its options when it begins."""

import dataclasses
import json

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import CheckpointError, NonFiniteError, UsageError
from hpcai.parallel.mesh import Sizes
from hpcai.train.checkpoints import identity
from hpcai.train.loop import fit
from hpcai.train.options import parser, remarks
from hpcai.train.planning.files import read_options

pytestmark = pytest.mark.usefixtures("clean_environment")

AROUND = {
    "data_dir sample_bytes trace_file epochs steps run_dir metrics_file metrics_textfile "
    "metrics_port tensorboard carbon_intensity plot resume checkpoint_steps eval_steps checkpoint_dir "
    "checkpoint_minutes keep_checkpoints elastic spare_ranks redundancy",
    "stall_timeout signals complete_step patience keep_best dry_run find_lr weights",
    "job_ranks job_nodes job_memory_gb",
    "guard guard_every guard_action",
}
"""Options that change no parameter of a run that goes on: where and how a run is made and what it
writes.
"""

LAST_BITS = (
    "balance device mesh micro_batches pipeline_schedule pipeline_chunks zero recompute "
    "allreduce_algorithm overlap bucket_bytes tf32"
)
"""Options that decide how the same sums are made."""

DATA = (
    "data tokenizer hash_bits label_column ignore_columns categorical_columns impute task "
    "image_channels teacher data_memory skip_broken columns missing_values decimal encoding "
    "no_header group_column time_column weight_column auto_options sample_dim lead "
    "input_columns target_scale fill_values test_fraction"
)


def words(*texts):
    return {name for text in texts for name in text.split()}


def options(tmp_path, *flags):
    return read_options(
        ["--run-dir", str(tmp_path / "run"), "--hidden", "8", "--batch", "64", *map(str, flags)]
    )


def remarks_of_run(capsys, tmp_path, *flags):
    """What a run says on stderr but of its epochs."""
    chosen = options(tmp_path, *flags)
    threads.run(2, lambda comm: fit(chosen, comm))
    return [line for line in capsys.readouterr().err.splitlines() if not line.startswith("epoch")]


def test_every_option_is_classified_by_whether_it_may_change_on_resume():
    names = {field.name for field in dataclasses.fields(parser.Options)}
    fixed = {
        *identity.IDENTITY,
        *(name for names in identity.IDENTITY_OF.values() for name in names),
    } | words(DATA, "augment lora_rank lora_alpha lora_targets")
    fixed.add("private")  # its budget may change, and the run prints the new noise
    groups = [fixed, set(remarks.AFFECT_RESULTS), words(*AROUND), words(LAST_BITS)]
    assert names == set().union(*groups)
    assert len(names) == sum(map(len, groups))
    assert set(remarks.AFFECT_COSINE) <= names


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags, line",
    [
        (
            "--steps 5 --lr-warmup-steps 5",
            "hpcai: --lr-warmup-steps 5 is as long as the run of 5 steps or longer: the learning "
            "rate rises",
        ),
        (
            "--epochs 1 --lr-warmup-steps 1000",
            "hpcai: --lr-warmup-steps 1000 is as long as the run of 23 steps",
        ),
        (
            "--steps 2 --batch 5000",
            "hpcai: --batch 5000 is more than the 1,438 training samples: each step uses all of "
            "them",
        ),
        ("--steps 2 --batch 9007199254740991", "is more than the 1,438 training samples"),
        (
            "--epochs 1 --steps 24",
            "hpcai: --epochs 1 ends the run after 23 steps, before --steps 24",
        ),
        (
            "--epochs 2 --steps 24",
            "hpcai: --steps 24 ends the run before --epochs 2, which would take 46 steps",
        ),
        (
            "--steps 5 --lr-schedule step --lr-decay-steps 5",
            "never lowers the learning rate in 5 steps",
        ),
        (
            "--steps 5 --compress int8 --compress-warmup-steps 5",
            "hpcai: --compress-warmup-steps 5 is as long as the run of 5 steps",
        ),
    ],
)
def test_a_surprising_option_gets_a_remark(tmp_path, capsys, flags, line):
    (remark,) = remarks_of_run(capsys, tmp_path, *flags.split())
    assert line in remark


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--steps 5 --lr-warmup-steps 4 --lr-schedule cosine",
        "--steps 5 --batch 1438",
        "--epochs 1 --steps 23",
        "--steps 5 --lr-schedule step --lr-decay-steps 4 --compress int8 --compress-warmup-steps 4",
    ],
)
def test_an_unsurprising_option_gets_no_remark(tmp_path, capsys, flags):
    assert remarks_of_run(capsys, tmp_path, *flags.split()) == []


REFUSED = {
    "label_column": "--label-column a",
    "ignore_columns": "--ignore-columns a",
    "categorical_columns": "--categorical-columns a",
    "impute": "--impute mean",
    "columns": "--columns a=ignore",
    "missing_values": "--missing-values x",
    "decimal": "--decimal ,",
    "encoding": "--encoding utf-8",
    "data_memory": "--data-memory 1GB",
    "test_fraction": "--test-fraction 0.1",
    "no_decay": "--no-decay norms --optimizer tests.train.mine:optimizer",
    "job_ranks": "--job-ranks 2",
    "job_nodes": "--job-nodes 2",
    "job_memory_gb": "--job-memory-gb 2",
    "skip_broken": "--skip-broken",
    "sample_dim": "--sample-dim time",
    "lead": "--lead 1",
    "fill_values": "--fill-values xarray",
    "input_columns": "--input-columns a",
    "lora_rank": "--lora-rank 8",
    "lora_alpha": "--lora-alpha 8",
    "lora_targets": "--lora-targets qkv",
    "no_header": "--no-header",
    "group_column": "--group-column a",
    "time_column": "--time-column a",
    "weight_column": "--weight-column a",
    "task": "--task regression",
    "image_channels": "--image-channels last",
    "sample_bytes": "--sample-bytes 5",
    "pipeline_chunks": "--pipeline-chunks 2",
    "momentum": "--momentum 0.5",
    "compress_layers": "--compress-layers a=int8",
    "spare_ranks": "--spare-ranks 1",
    "adam_beta1": "--adam-beta1 0.5 --optimizer sgd",
    "adam_beta2": "--adam-beta2 0.5 --optimizer sgd",
    "adam_epsilon": "--adam-epsilon 0.5 --optimizer sgd",
    "redundancy": "--redundancy 1",
    "class_weights": "--task regression --data csv:a --label-column b --class-weights balanced",
}

ALWAYS = (
    "data data_dir model mesh micro_batches recompute trace_file epochs steps batch optimizer lr "
    "weight_decay lr_schedule lr_warmup_steps clip_norm loss_reduction seed dtype weights teacher "
    "compress run_dir metrics_file metrics_textfile metrics_port tensorboard carbon_intensity "
    "plot resume checkpoint_steps checkpoint_dir keep_checkpoints elastic stall_timeout signals "
    "augment validation patience keep_best dry_run find_lr strategy device prune quantize private "
    "guard robust target_scale eval_steps eval_samples checkpoint_minutes complete_step"
)
"""Options that act in any company; those of REFUSED are refused where they would not."""

ALONE = Sizes(1, 1, 1)
IDLE = [
    ("--hidden 8 --model cnn", "--hidden does nothing with --model cnn; it is for --model mlp"),
    (
        "--activation gelu --model softmax",
        "--activation does nothing with --model softmax; it is for --model mlp",
    ),
    (
        "--channels 4",
        "--channels does nothing with --model mlp; it is for --model cnn, resnet or fcn",
    ),
    (
        "--dropout 0.5",
        "--dropout does nothing with --model mlp; it is for --model resnet, gpt or llama",
    ),
    ("--gelu tanh", "--gelu does nothing with --model mlp; it is for --model gpt"),
    ("--blocks 2", "--blocks does nothing with --model mlp; it is for --model resnet"),
    ("--factors 4", "--factors does nothing with --model mlp; it is for --model fm"),
    ("--layers 2 --model cnn", "--layers does nothing with --model cnn; it is for --model gpt"),
    ("--width 8", "--width does nothing with --model mlp"),
    ("--heads 2", "--heads does nothing with --model mlp"),
    ("--context 8", "--context does nothing with --data digits"),
    (
        "--hash-bits 8",
        "--hash-bits does nothing with --data digits; it is for --data csv:PATH and --model "
        "logistic",
    ),
    ("--tokenizer a", "--tokenizer does nothing with --data digits"),
    ("--norm rms", "--norm does nothing with --model mlp"),
    ("--tied", "--tied does nothing with --model mlp"),
    ("--temperature 3", "--temperature does nothing with no --teacher; it is for --teacher"),
    (
        "--teacher-weight 0.7",
        "--teacher-weight does nothing with no --teacher; it is for --teacher",
    ),
    ("--gelu tanh", "--gelu does nothing with --model mlp; it is for --model gpt"),
    ("--kv-heads 2", "--kv-heads does nothing with --model mlp; it is for --model llama"),
    (
        "--architecture {}",
        "--architecture does nothing with --model mlp; it is for --model gpt or llama",
    ),
    ("--head-width 8", "--head-width does nothing with --model mlp; it is for --model gpt"),
    (
        "--hidden-width 8",
        "--hidden-width does nothing with --model mlp; it is for --model cnn, gpt or llama",
    ),
    (
        "--prune-importance movement --prune keep --weights a",
        "--prune-importance does nothing with --prune keep",
    ),
    ("--prune-begin 8", "--prune-begin does nothing with no --prune; it is for --prune FRACTION"),
    ("--prune-end 8", "--prune-end does nothing with no --prune"),
    ("--prune-every 8 --prune keep --weights a", "--prune-every does nothing with --prune keep"),
    (
        "--prune-ranking layer --prune 2:4",
        "--prune-ranking does nothing with --prune 2:4; it is for --prune FRACTION",
    ),
    ("--prune-arrays a", "--prune-arrays does nothing with no --prune; it is for --prune"),
    (
        "--lr-decay-steps 5 --lr-schedule cosine",
        "--lr-decay-steps does nothing with --lr-schedule cosine; it is for --lr-schedule step or "
        "wsd",
    ),
    (
        "--lr-final 0.0001",
        "--lr-final does nothing with --lr-schedule constant; it is for --lr-schedule cosine or wsd",
    ),
    (
        "--compress-warmup-steps 5",
        "--compress-warmup-steps does nothing with --compress none; it is for --compress CODEC",
    ),
    (
        "--compress-smallest 5 --compress reproducible",
        "--compress-smallest does nothing with --compress reproducible",
    ),
    ("--no-error-feedback", "--no-error-feedback does nothing with --compress none"),
    (
        "--fixed-micro-batch 4 --compress int8",
        "--fixed-micro-batch does nothing with --compress int8; it is for --compress reproducible",
    ),
    (
        "--pipeline-schedule gpipe",
        "--pipeline-schedule does nothing with --mesh pp=1; it is for --mesh pp=2 or more",
    ),
    (
        "--strategy-warmup-steps 5",
        "--strategy-warmup-steps does nothing with --strategy sync; it is for --strategy local:H,",
    ),
    (
        "--fragments 2",
        "--fragments does nothing with --strategy sync; it is for --strategy local:H or diloco:H",
    ),
    ("--delay 2 --strategy gossip:ring", "--delay does nothing with --strategy gossip:ring"),
    (
        "--alpha 0.1 --strategy local:3",
        "--alpha does nothing with --delay 0; it is for --strategy local:H or diloco:H and --delay",
    ),
    (
        "--outer-lr 1 --strategy local:3",
        "--outer-lr does nothing with --strategy local:3; it is for --strategy diloco:H",
    ),
    ("--outer-momentum 0", "--outer-momentum does nothing with --strategy sync"),
    (
        "--global-every 3",
        "--global-every does nothing with --strategy sync; it is for --strategy gossip:TOPOLOGY",
    ),
    ("--gossip-rate 0.1 --strategy gossip:ring", "--gossip-rate does nothing with --compress none"),
    ("--pulls bf16", "--pulls does nothing with --strategy sync; it is for --strategy ps:MODE"),
    ("--servers 2", "--servers does nothing with --strategy sync; it is for --strategy ps:MODE"),
    ("--guard-every 5", "--guard-every does nothing with no --guard; it is for --guard"),
    ("--guard-action drop", "--guard-action does nothing with no --guard"),
    (
        "--robust-momentum 0.9",
        "--robust-momentum does nothing with no --robust; it is for --robust RULE",
    ),
    ("--tf32", "--tf32 does nothing with --device cpu; it is for --device cuda and --dtype f32"),
    ("--zero 1", "--zero does nothing with --mesh dp=1; it is for --mesh dp=2 or more"),
    ("--balance auto", "--balance does nothing with --mesh dp=1; it is for --mesh dp=2 or more"),
    ("--allreduce-algorithm ring", "--allreduce-algorithm does nothing with --mesh dp=1"),
    ("--overlap always", "--overlap does nothing with --mesh dp=1"),
    (
        "--bucket-bytes 5 --compress reproducible",
        "--bucket-bytes does nothing with --compress reproducible",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("flags, line", IDLE)
def test_an_option_without_effect_is_named_with_its_conditions(flags, line):
    (remark,) = remarks.without_effect(read_options(flags.split()), ALONE)
    assert remark.startswith(line)


def test_each_option_that_can_do_nothing_has_its_case():
    assert {
        flags.split()[0][2:].replace("-", "_") for flags, _ in IDLE
    } == remarks.EFFECTIVE_WITH.keys()


def test_every_option_is_classified_by_when_it_has_an_effect():
    names = [field.name for field in dataclasses.fields(parser.Options)]
    assert sorted(names) == sorted(
        [*remarks.EFFECTIVE_WITH, *REFUSED, *words(ALWAYS), "auto_options"]
    )


@pytest.mark.parametrize(
    "axes, flags, line",
    [
        (
            Sizes(2, 1, 1),
            "--allreduce-algorithm ring --zero 1",
            "--allreduce-algorithm does nothing with --zero 1; it is for",
        ),
        (
            Sizes(2, 1, 1),
            "--overlap always --compress reproducible",
            "--overlap does nothing with --compress reproducible; it is for",
        ),
    ],
)
def test_an_option_may_have_two_conditions(axes, flags, line):
    (remark,) = remarks.without_effect(read_options(flags.split()), axes)
    assert remark.startswith(line)


def test_options_listed_as_refused_are_refused():
    for flags in REFUSED.values():
        with pytest.raises(UsageError, match=flags.split()[0]):
            read_options(flags.split())


def test_effective_options_and_defaults_get_no_remark(tmp_path, capsys):
    axes = Sizes(2, 1, 2)
    for flags in (
        "--hidden 8 --activation gelu --compress int8 --compress-smallest 5 --allreduce-algorithm "
        "ring --zero 1",
        "--model cnn --channels 4 --lr-schedule step --lr-decay-steps 5 --overlap always "
        "--bucket-bytes 5",
        "--data text:x --layers 2 --tied --dropout 0.5 --pipeline-schedule gpipe --mesh pp=2",
        "--compress reproducible --fixed-micro-batch 4",
        "--compress auto --no-error-feedback --compress-layers a=int8",
    ):
        assert remarks.without_effect(read_options(flags.split()), axes) == []
    with pytest.raises(SystemExit):
        read_options(["--model", "cnn", "--print-config"])
    (tmp_path / "all.yaml").write_text(capsys.readouterr().out)
    assert (
        remarks.without_effect(read_options(["--config", str(tmp_path / "all.yaml")]), ALONE) == []
    )


@pytest.mark.parametrize(
    "flags, message",
    [
        ("--dropout 0.5", "--dropout does nothing with --model mlp.* or remove --dropout"),
        ("--lr-final 1e-5", "it is for --lr-schedule cosine or wsd"),
        ("--prune-end 1", "it is for --prune FRACTION"),
        ("--lr-schedule cosine --lr-final 0.1", "For a decay to a tenth, pass --lr-final 0.0001"),
    ],
)
def test_a_new_run_refuses_an_option_that_it_would_not_follow(tmp_path, capsys, flags, message):
    with pytest.raises(UsageError, match=message):
        remarks_of_run(capsys, tmp_path, "--steps", 2, *flags.split())
    assert not (tmp_path / "run").exists()


def test_a_run_says_which_options_do_nothing(tmp_path, capsys):
    lines = remarks_of_run(
        capsys, tmp_path, "--steps", 1, "--blocks", 2, "--pipeline-schedule", "gpipe"
    )
    assert lines == [
        "hpcai: --blocks does nothing with --model mlp; it is for --model resnet. "
        "The option is ignored, so you can remove it.",
        "hpcai: --pipeline-schedule does nothing with --mesh pp=1; it is for --mesh pp=2 or more. "
        "The option is ignored, so you can remove it.",
    ]


@pytest.mark.slow
def test_a_resumed_run_lists_changed_options(tmp_path, capsys):
    remarks_of_run(capsys, tmp_path, "--steps", 6)
    flags = [
        "--steps",
        9,
        "--resume",
        "auto",
        "--lr",
        0.1,
        "--clip-norm",
        1,
        "--compress",
        "int8",
        "--compress-layers",
        "linear1*=none,linear2.bias=int4",
    ]
    assert remarks_of_run(
        capsys,
        tmp_path,
        *flags,
        "--keep-checkpoints",
        3,
        "--overlap",
        "never",
        "--checkpoint-steps",
        7,
    ) == [
        "continuing after step 6 of 9 with --lr 0.1 (was 0.001), --clip-norm 1 (was 0), "
        "--compress int8 (was none), --compress-layers linear1*=none,linear2.bias=int4 (was none)"
    ]
    assert remarks_of_run(capsys, tmp_path, *flags, "--steps", 12) == [
        "continuing after step 9 of 12"
    ]
    (line,) = remarks_of_run(
        capsys,
        tmp_path,
        "--steps",
        15,
        "--resume",
        tmp_path / "run/checkpoints/step-000000009",
        "--no-error-feedback",
    )[:1]
    assert "continuing after step 9 of 15 with --lr 0.001 (was 0.1)" in line
    assert "--no-error-feedback True (was False)" in line


@pytest.mark.slow
def test_more_steps_are_a_change_only_with_a_cosine_schedule(tmp_path, capsys):
    remarks_of_run(capsys, tmp_path, "--steps", 6)
    assert remarks_of_run(capsys, tmp_path, "--steps", 8, "--resume", "auto") == [
        "continuing after step 6 of 8"
    ]
    (line,) = remarks_of_run(
        capsys, tmp_path, "--steps", 9, "--resume", "auto", "--lr-schedule", "cosine"
    )
    assert (
        line
        == "continuing after step 8 of 9 with --lr-schedule cosine (was constant), --steps 9 (was 8)"
    )


def test_an_option_that_may_not_change_is_refused_by_name(tmp_path, capsys):
    remarks_of_run(capsys, tmp_path, "--steps", 6)
    for flags, name in (
        (["--batch", "32"], "batch"),
        (["--seed", "3"], "seed"),
        (["--loss-reduction", "sum"], "loss-reduction"),
    ):
        with pytest.raises(CheckpointError, match=rf"was made with .*{name}"):
            remarks_of_run(capsys, tmp_path, "--steps", 9, "--resume", "auto", *flags)


@pytest.mark.parametrize(
    "before", [None, [], "x", {}, {"lr": None}, {"lr": [1]}, {"lr": {"a": 1}}, {"other": 1}]
)
def test_options_in_a_manifest_may_be_anything(before):
    changes = remarks.changed(before, read_options([]))
    assert changes == "" or changes.startswith(" with --lr 0.001 (was ")


def test_recorded_options_are_json():
    flags = ["--compress", "int8", "--compress-layers", "a=none", "--lr", "0.5"]
    recorded = remarks.recorded(read_options(flags))
    assert json.loads(json.dumps(recorded)) == recorded
    assert remarks.changed(recorded, read_options(flags)) == ""


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize(
    "compress, words",
    [("fp16", "Try a smaller --lr"), ("none", "Try a smaller --lr")],
)
def test_an_overflow_advises_a_smaller_rate_also_in_fp16(tmp_path, compress, words):
    rng = np.random.default_rng(0)
    np.savez(tmp_path / "d.npz", x=rng.normal(size=(64, 4)), y=rng.normal(size=64))
    flags = [
        "--data",
        f"npz:{tmp_path / 'd.npz'}",
        "--loss-reduction",
        "sum",
        "--steps",
        "60",
        "--optimizer",
        "sgd",
        "--lr",
        "1e4",
    ]
    with pytest.raises(NonFiniteError, match=words):
        threads.run(
            2,
            lambda comm: fit(
                options(tmp_path, *flags, "--compress", compress, "--compress-smallest", "1"), comm
            ),
        )


def test_a_batch_larger_than_the_data_takes_no_extra_memory(tmp_path, capsys):
    flags = ["--compress", "reproducible", "--fixed-micro-batch", 2**40, "--steps", 1]
    assert remarks_of_run(capsys, tmp_path, *flags) == []
    lines = remarks_of_run(
        capsys, tmp_path, "--batch", 2**40, "--steps", 1, "--model", "mlp", "--mesh", "pp=2,dp=1"
    )
    assert len([line for line in lines if "--batch" in line]) == 1
    assert len([line for line in lines if "earlier run" in line]) == 1
    assert len(lines) == 2


def test_unused_patterns_are_named():
    flags = ["--compress", "int8", "--compress-layers", "nosuch*=int4,a.*=int4,a.b=int8,c=none"]
    lines = remarks.at_start(read_options(flags), ALONE, 999, 9, 99, False, ["a.b", "c"])
    assert [line for line in lines if "layers" in line] == [
        "--compress-layers nosuch* matches no array of the model, so it is ignored. Change the "
        "pattern to match one of: a.b, c",
        "--compress-layers a.b does nothing, since patterns before it match all its arrays. "
        "The first match wins, so move this pattern to the front.",
    ]


def test_steps_that_f16_skips_are_counted(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(
        "hpcai.data.encoding.array_scales.input_scales", lambda x, impute, is_forced: {}
    )
    x = np.random.default_rng(0).normal(size=(40, 2, 1)) * 1e4
    chosen = {"steps": 3, "dtype": "f16", "hidden": (8,), "run_dir": tmp_path}
    threads.run(1, lambda comm: hpcai.fit("mlp", (x, x[:, 0, 0] > 0), comm, **chosen))
    assert (
        "3 of 3 steps changed no parameter: with --dtype f16 a gradient overflowed"
        in capsys.readouterr().err
    )
