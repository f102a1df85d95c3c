"""The options of training: one frozen dataclass.

Each field declares its default, its help text and its reader, as common/options.py shows. A field
without a reader gets one for its type.
"""

from __future__ import annotations

import dataclasses
import functools
from dataclasses import dataclass
from typing import Any, Literal, Self

from hpcai import reduce
from hpcai.comm import ALGORITHM_NAMES
from hpcai.common import environment
from hpcai.common.choices import choices_with_option, defaults
from hpcai.common.option_migration import RENAMED
from hpcai.common.options import flag, option
from hpcai.data.augment import AUGMENTATIONS
from hpcai.data.options import SMALL_TABLE_ROWS
from hpcai.data.sources import SOURCES, kinds, names_with_form, names_with_option
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.run.settings import DEFAULT_KEEP, DEFAULT_MINUTES
from hpcai.strategies import named as strategies
from hpcai.train.options.readers import (
    MAX_F32,
    address,
    augmentations,
    cell_values,
    choice,
    choice_or_own,
    class_weights,
    column_kinds,
    column_names,
    integer,
    json_object,
    names,
    number,
    optional_text,
    path,
    patterns,
    privacy,
    prune_target,
    resume_source,
    signal_names,
    textfile,
    widths,
)


def _models(name: str) -> str:
    """List the models that have an option, for its help text."""
    return ", ".join(choices_with_option(MODELS, name))


GROUPS = {
    "data": "the training data",
    "model": "the model and its loss",
    "lora": "fine-tune small adapters instead of all parameters",
    "optimizer": "the optimizer and its learning rate",
    "pruning": "train a sparse model",
    "quantization": "train a model for 8-bit or 4-bit inference",
    "privacy": "train with differential privacy",
    "length": "how long a run trains, and when it evaluates",
    "parallelism": "how ranks divide the model and the batch",
    "strategy": "how data-parallel replicas are synchronized",
    "compression": "how gradients are compressed between ranks",
    "output": "logs, metrics and plots",
    "checkpoints": "how a run is saved and resumed",
    "failures": "what a run does when ranks fail, stall or compute wrongly",
}
"""The groups of --help-all, with a description of each."""

_HINTS = {
    **dict.fromkeys(
        ("gpus", "gpu", "num_gpus", "devices"),
        "to train on GPUs, pass --device cuda, and launch one rank for each GPU",
    ),
    "learning_rate": "is --lr meant?",
    **{name: f"is {flag(option)} meant?" for name, option in RENAMED.items()},
    **{axis: f"is --mesh {axis}=N meant?" for axis in ("dp", "tp", "pp")},
    **dict.fromkeys(("tensor_parallel", "tensor_parallel_size"), "is --mesh tp=N meant?"),
    **dict.fromkeys(("pipeline_parallel", "pipeline_parallel_size"), "is --mesh pp=N meant?"),
    "model_parallel": "pass --mesh tp=N for tensor parallelism, or --mesh pp=N for a pipeline",
}
"""Hints for the names that users know from elsewhere. The nearest spelling would mislead them."""


def hint_for(name: str) -> str:
    """Return the end of an error message about an unknown option; else ""."""
    return f" ({_HINTS[name]})" if name in _HINTS else ""


OWN_LR = 1e-3
"""The default learning rate of a user's own optimizer."""

FIELDS: dict[str, Any] = {
    "model": "fcn",
    "channels": (16,),
    "batch": 8,
    "micro_batches": 1,
    "lr": 0.01,
}
"""The defaults from field to field; planning/field_defaults.py fits the batch to grid and ranks."""

SMALL_TABLE: dict[str, Any] = {
    "hidden": (128,),
    "weight_decay": 4.5,
    "validation": 0.1,
    "patience": 60,
    "epochs": 500,
}
"""The defaults for a small table (see planning/small_table.py).

The weight decay is divided by the number of training rows, as a prior on the weights is.
bench/results/tables.md compares the results with scikit-learn's.
"""

FINE_TUNING: dict[str, Any] = {
    "lr": 5e-5,
    "lr_schedule": "cosine",
    "lr_warmup_steps": 100,
    "clip_norm": 1.0,
    "context": 512,
    "batch": 8,
    "micro_batches": 1,
    "epochs": 3,
}
"""The defaults for fine-tuning a language model, from which planning/fine_tuning.py begins."""

LORA_LR = 4e-4
"""The default learning rate of adapters."""

_DILOCO = strategies.STRATEGIES["diloco:H"].options

_data = functools.partial(option, group="data")
_model = functools.partial(option, group="model")
_lora = functools.partial(option, group="lora")
_optimizer = functools.partial(option, group="optimizer")
_pruning = functools.partial(option, group="pruning")
_quantization = functools.partial(option, group="quantization")
_privacy = functools.partial(option, group="privacy")
_length = functools.partial(option, group="length")
_parallelism = functools.partial(option, group="parallelism")
_strategy = functools.partial(option, group="strategy")
_compression = functools.partial(option, group="compression")
_output = functools.partial(option, group="output")
_checkpoints = functools.partial(option, group="checkpoints")
_failures = functools.partial(option, group="failures")


@dataclass(frozen=True)
class Options:
    """All options of a training run."""

    # data
    data: str = _data(
        "digits",
        f"the data set: {', '.join(SOURCES)}, or package.module:function that returns a data set; "
        "a file's suffix may stand for its kind",
        metavar="NAME|PATH",
    )
    data_dir: str | None = _data(
        None,
        "directory that holds data files (default: $HPCAI_DATA if it is a directory, else "
        "/usr/share/datasets)",
        path,
        metavar="FOLDER",
    )
    label_column: str | None = _data(
        None,
        "tables, fields: the column to predict, or several regression targets as A,B,...",
        metavar="NAME",
    )
    columns: tuple[tuple[str, str], ...] = _data(
        (),
        "tables: how to read columns, as in zip=category,when=date,id=ignore (default: guessed "
        "from the cells)",
        column_kinds,
        metavar="NAME=KIND,...",
    )
    ignore_columns: tuple[str, ...] = _data(
        (), "tables: columns to ignore, as A,B,...", column_names, metavar="NAME,..."
    )
    categorical_columns: tuple[str, ...] = _data(
        (),
        "tables: columns to treat as categories and encode one-hot, as A,B,...",
        column_names,
        metavar="NAME,...",
    )
    impute: Literal["mean"] | None = _data(
        None,
        "tables, fields: fill in missing values: a number becomes its column's mean, and rows "
        "without a label are dropped; masked cells of a field's target are left out (default: "
        "these are errors)",
    )
    missing_values: tuple[str, ...] | None = _data(
        None,
        "tables: cells that stand for a missing value besides empty ones, NA, ? and the like, as "
        "in --missing-values=-200,-; with '' texts such as NA are names",
        cell_values,
        metavar="CELL,...",
    )
    decimal: Literal[".", ","] | None = _data(
        None, "tables: the decimal mark (default: guessed from the cells)", metavar="MARK"
    )
    encoding: str | None = _data(
        None,
        "tables: the character encoding of a text, such as cp1252 or utf-16 (default: UTF-8)",
        metavar="NAME",
    )
    no_header: bool = _data(
        False, "tables: the first row is data; the columns are called column1, column2 and so on"
    )
    group_column: str | None = _data(
        None,
        "tables: keep the rows of each group, such as a patient, on one side of the split",
        metavar="NAME",
    )
    time_column: str | None = _data(
        None,
        "tables: test and validate on the latest rows by this column of dates or numbers",
        metavar="NAME",
    )
    weight_column: str | None = _data(
        None, "tables: the column with each row's weight in the training loss", metavar="NAME"
    )
    sample_dim: str | None = _data(
        None,
        "HDF5, NetCDF, Zarr: the dim along which the samples lie, several as member,time, or "
        "'file' for one sample in each file (default: the first dim, unless it is one of space)",
        metavar="NAME",
    )
    input_columns: tuple[str, ...] = _data(
        (),
        "HDF5, NetCDF, Zarr: the variables that the model takes, as A,B,... (default: all but the "
        "label)",
        column_names,
        metavar="NAME,...",
    )
    fill_values: Literal["xarray"] | None = _data(
        None,
        "HDF5, NetCDF, Zarr: mask an array's fill value only where xarray does (default: as in the "
        "checkpoint; else a fill value other than 0 is a missing value)",
    )
    target_scale: Literal["standard", "none"] | None = _data(
        None,
        "whether targets that are arrays are standardized (default: as in the checkpoint; else "
        "yes, unless they are near 1 or your own model is built to predict in their units)",
    )
    lead: int | None = _data(
        None,
        "HDF5, NetCDF, Zarr: predict the label, or else all fields, so many steps later, and test "
        "on the last samples in time",
        integer(1, 1 << 30),
    )
    auto_options: tuple[str, ...] | None = _data(
        None,
        "the options that get other defaults, or '' for none (default: those that are not given, "
        f"of {', '.join(SMALL_TABLE)} for a table of at most {SMALL_TABLE_ROWS:,} rows, of "
        f"{', '.join(FIELDS)} for fields, and of "
        f"{', '.join(FINE_TUNING)} for fine-tuning a language model)",
        names,
        metavar="OPTION,...",
    )
    task: Literal["classification", "regression"] | None = _data(
        None,
        f"{', '.join(kinds(names_with_option('task')))}: whether the labels are classes or "
        "regression targets (default: classification if the labels are text or a few distinct "
        "integers)",
    )
    hash_bits: int = _data(
        20,
        "tables with --model logistic or fm: hash numbers and categories into 2**N features",
        integer(1, 30),
    )
    tokenizer: str | None = _data(
        None,
        "text: train on tokens instead of bytes; a tokenizer.json, or a directory that has one and "
        "perhaps a chat_template.jinja (default: the tokenizer of --weights, if any)",
        path,
        metavar="PATH",
    )
    validation: float | None = _data(
        None,
        "fraction of the training samples to hold out for validation: the same fraction of each "
        "class, or the end of a text",
        number(above=0, below=1),
        metavar="FRACTION",
    )
    test_fraction: float | None = _data(
        None,
        "tables, text, chat, token-files, data-files: fraction of the samples to hold out for "
        "testing, unless there are test files (default: 0.1 of a text, 0.1 of the conversations up "
        "to 500, else 0.2)",
        number(above=0, below=1),
        metavar="FRACTION",
    )
    augment: tuple[str, ...] = _data(
        (),
        "images: change each training sample at random, in this order; "
        + "; ".join(
            f"{name.partition(':')[0]}: {row.about}" for name, row in AUGMENTATIONS.items()
        ),
        augmentations,
        metavar="NAME,...",
    )
    data_memory: str | None = _data(
        None,
        "data-files, token-files: the memory that each rank may use for samples, as in 2GB "
        "(default: its share of half of its node's free memory)",
        metavar="SIZE",
    )
    skip_broken: bool = _data(
        False,
        "data-files, token-files: read all samples once at the start, and leave out the broken "
        "ones",
    )
    batch: int = _data(
        128, "global batch size: samples per step, summed over all ranks", integer(min=1)
    )

    # model
    model: str | None = _model(
        None,
        "the model; gpt and llama need text, logistic and fm need "
        f"{' or '.join(kinds(names_with_form('sparse', 'table')))}; your own function may take "
        "the data set as its argument (default: gpt for text, logistic for "
        f"{' or '.join(kinds(names_with_form('sparse')))}, fcn for fields on one grid, else mlp)",
        choice_or_own(*MODELS),
        metavar="NAME",
    )
    weights: str | None = _model(
        None,
        "start a new run from the parameters of this checkpoint (a path or URL), directory of "
        "transformers or model on the hub, as for fine-tuning; a language model gives the run its "
        "shape",
        path,
        metavar="PATH|NAME",
    )
    teacher: str | None = _model(
        None,
        "distillation: also learn from the probabilities of this checkpoint's model (a path or "
        "URL), which may be larger",
        path,
        metavar="PATH",
    )
    temperature: float = _model(
        4.0,
        "with --teacher: softmax temperature, by which all logits are divided; higher values "
        "stress unlikely classes",
        number(above=0, max=1000),
        metavar="T",
    )
    teacher_weight: float = _model(
        0.9,
        "with --teacher: weight of the teacher's term in the loss; the labels get the rest",
        number(min=0, max=1),
        metavar="WEIGHT",
    )
    hidden: tuple[int, ...] = _model(
        (512, 256),
        f"{_models('hidden')}: widths of the hidden layers, as N,N,...",
        widths,
        metavar="N,...",
    )
    channels: tuple[int, ...] = _model(
        (32, 64),
        f"{_models('channels')}: output channels of the convolutions or stages, as N,N,...",
        widths,
        metavar="N,...",
    )
    blocks: int = _model(1, f"{_models('blocks')}: residual blocks in each stage", integer(1, 100))
    image_channels: Literal["last", "first"] | None = _model(
        None,
        f"{_models('image_channels')}, --augment: layout of an image: last is (height, width, "
        "channels), first is (channels, height, width) (default: last)",
    )
    activation: Literal["relu", "gelu"] = _model(
        "relu", f"{_models('activation')}: activation function"
    )
    factors: int = _model(
        8, f"{_models('factors')}: number of latent factors for each feature", integer(1, 1 << 16)
    )
    layers: int = _model(4, f"{_models('layers')}: number of transformer blocks", integer(1, 1000))
    width: int = _model(
        128, f"{_models('width')}: width of the residual stream", integer(1, 1 << 20)
    )
    heads: int = _model(4, f"{_models('heads')}: number of attention heads", integer(1, 1 << 20))
    kv_heads: int | None = _model(
        None,
        f"{_models('kv_heads')}: number of key-value heads, which divides --heads (default: "
        "--heads)",
        integer(1, 1 << 20),
    )
    context: int = _model(
        128,
        f"{_models('context')}: context length, in tokens (bytes without --tokenizer)",
        integer(1, 1 << 20),
    )
    head_width: int | None = _model(
        None,
        f"{_models('head_width')}: width of an attention head (default: --width / --heads)",
        integer(1, 1 << 20),
    )
    hidden_width: int | None = _model(
        None,
        f"{_models('hidden_width')}: width of the hidden layer (default: 4 x --width in each "
        "transformer block, else 128)",
        integer(1, 1 << 24),
    )
    norm: Literal["layer", "rms"] = _model("layer", f"{_models('norm')}: LayerNorm or RMSNorm")
    tied: bool = _model(
        False, f"{_models('tied')}: tie the output layer's weights to the token embedding"
    )
    gelu: Literal["exact", "tanh"] = _model(
        "exact",
        f"{_models('gelu')}: the exact GELU, or the tanh approximation that published GPT-2 "
        "models use",
    )
    architecture: str | None = _model(
        None,
        f"{_models('architecture')}: further settings as a JSON object, such as rotary positions "
        "and windows; with --weights the other settings stay",
        json_object,
        metavar="JSON",
    )
    dropout: float = _model(
        0.0,
        f"{_models('dropout')}: dropout rate after each residual branch",
        number(min=0, below=1),
        metavar="RATE",
    )
    sample_bytes: int = _model(
        0,
        "gpt, llama: generate this many tokens of text after training (bytes without --tokenizer)",
        integer(0, 1 << 30),
    )
    loss_reduction: Literal["mean", "sum"] = _model(
        "mean", "minimize the mean or the sum of the losses in a global batch"
    )
    class_weights: str | tuple[float, ...] | tuple[tuple[str, float], ...] | None = _model(
        None,
        "weights of the classes in the loss; balanced gives a class samples / (classes * samples "
        "of the class), NAME=W names labels as in the data (other labels get 1), W,W,... follows "
        "the order of the labels",
        class_weights,
        metavar="WEIGHTS",
    )
    seed: int = _model(
        0, "seed of the initial parameters and of the order of samples", integer(0, 2**64 - 1)
    )

    # lora
    lora_rank: int | None = _lora(
        None,
        "LoRA: freeze the parameters of --weights, and train a term of this rank for each linear "
        "layer; 8 is usual",
        integer(1, 1 << 16),
    )
    lora_alpha: float | None = _lora(
        None,
        "the trained term is scaled by ALPHA / --lora-rank (default: 2 x --lora-rank)",
        number(above=0, max=MAX_F32),
        metavar="ALPHA",
    )
    lora_targets: tuple[str, ...] = _lora(
        (),
        "layers that get an adapter, as in qkv,out or block1/*; * is a wildcard (default: all "
        "linear layers)",
        names,
        metavar="LAYER,...",
    )

    # optimizer
    optimizer: str = _optimizer("adam", "the optimizer", choice_or_own(*OPTIMIZERS), metavar="NAME")
    lr: float | None = _optimizer(
        None,
        f"learning rate (default: {defaults(OPTIMIZERS, 'lr')}; your own optimizer {OWN_LR})",
        number(above=0, max=MAX_F32),
        metavar="RATE",
    )
    momentum: float | None = _optimizer(
        None,
        f"momentum (default: {defaults(OPTIMIZERS, 'momentum')})",
        number(min=0, below=1),
        metavar="FACTOR",
    )
    weight_decay: float | None = _optimizer(
        None,
        "weight decay of all arrays, also of norms and biases unless --no-decay spares them "
        f"(default: {defaults(OPTIMIZERS, 'weight_decay')})",
        number(min=0, max=MAX_F32),
        metavar="FACTOR",
    )
    no_decay: tuple[str, ...] = _optimizer(
        (),
        "arrays without weight decay: norms, biases, embeddings, or names, in which * is a "
        "wildcard; the Trainer of transformers spares norms,biases",
        names,
        metavar="ARRAY,...",
    )
    adam_beta1: float | None = _optimizer(
        None,
        f"Adam's decay of the mean gradient (default: {defaults(OPTIMIZERS, 'adam_beta1')})",
        number(min=0, below=1),
        metavar="FACTOR",
    )
    adam_beta2: float | None = _optimizer(
        None,
        "Adam's decay of the mean squared gradient; language models often take 0.95 (default: "
        f"{defaults(OPTIMIZERS, 'adam_beta2')})",
        number(min=0, below=1),
        metavar="FACTOR",
    )
    adam_epsilon: float | None = _optimizer(
        None,
        f"added to Adam's denominator (default: {defaults(OPTIMIZERS, 'adam_epsilon')})",
        number(min=1e-30, max=MAX_F32),
        metavar="EPSILON",
    )
    find_lr: bool = _optimizer(
        False,
        "run a learning-rate range test instead of training: raise the rate in each step, and "
        "print the rate at which the loss falls fastest",
    )
    lr_schedule: Literal["constant", "cosine", "step", "wsd"] = _optimizer(
        "constant", "learning-rate schedule; wsd is warm-up-stable-decay"
    )
    lr_warmup_steps: int = _optimizer(
        0, "steps over which the learning rate rises linearly at the start"
    )
    lr_decay_steps: int = _optimizer(
        1000,
        "with --lr-schedule step: multiply the learning rate by 0.1 every N steps; with wsd: "
        "lower it linearly in the last N steps",
        integer(min=1),
    )
    lr_final: float = _optimizer(
        0.0,
        "with --lr-schedule cosine or wsd: the minimum learning rate, at which the decay ends",
        number(min=0, max=MAX_F32),
        metavar="RATE",
    )
    clip_norm: float = _optimizer(
        0.0,
        "clip the gradient to this global norm (0: no clipping)",
        number(min=0, max=MAX_F32),
        metavar="NORM",
    )

    # pruning
    prune: float | str | None = _pruning(
        None,
        "set this fraction of the weights to 0 during training, the smallest first; 2:4 keeps 2 "
        "of every 4 input weights of an output; keep only preserves the zeros of the checkpoint "
        "of --weights or --resume",
        prune_target,
        metavar="FRACTION|N:M|keep",
    )
    prune_importance: Literal["magnitude", "movement"] = _pruning(
        "magnitude",
        "which weights to prune: the smallest (magnitude), or those that gradients have pushed "
        "furthest towards 0 (movement)",
    )
    prune_begin: int = _pruning(0, "step at which pruning begins", metavar="STEP")
    prune_end: int | None = _pruning(
        None,
        "step at which the full sparsity is reached (default: halfway between --prune-begin and "
        "the end of the run)",
        integer(min=0),
        metavar="STEP",
    )
    prune_every: int | None = _pruning(
        None,
        "prune every N steps (default: a twentieth of the steps from --prune-begin to --prune-end)",
        integer(min=1),
    )
    prune_ranking: Literal["global", "layer"] = _pruning(
        "global", "rank the weights of all arrays together (global), or within each array (layer)"
    )
    prune_arrays: tuple[str, ...] = _pruning(
        (),
        "arrays to prune, as A,B,...; * is a wildcard (default: all matrices except embeddings)",
        names,
        metavar="ARRAY,...",
    )

    # quantization
    quantize: Literal["int8", "int4", "int4:32", "int4:128"] | None = _quantization(
        None,
        "quantization-aware training for a later hpcai.shrink --quantize: int8 rounds weights and "
        "activations to 8 bits; int4 rounds weights to 4 bits, with one scale for 64 weights "
        "(int4:32 and int4:128: for 32 or 128)",
    )

    # privacy
    private: tuple[tuple[str, float], ...] | None = _privacy(
        None,
        "train with DP-SGD, as in epsilon=8,delta=1e-5; clip is the limit of each sample's "
        "gradient norm (default: 1); options that are not known to keep the guarantee are refused "
        "(needs dp-accounting)",
        privacy,
        metavar="NAME=VALUE,...",
    )

    # length
    epochs: int | None = _length(
        None, "passes over the training data (default: 20, unless --steps is given)", integer(min=1)
    )
    steps: int | None = _length(None, "stop after this many steps", integer(min=1))
    eval_steps: int = _length(
        0, "also evaluate every N steps (0: only after each epoch, and at the end of the run)"
    )
    eval_samples: int | None = _length(
        None,
        "evaluate on at most N test samples and N validation samples, always the same ones; a "
        "text's sample is a window of --context tokens (default: all)",
        integer(min=1),
    )
    patience: int | None = _length(
        None,
        "early stopping: end the run after this many epochs in which the metric of --keep-best "
        "has not improved (default metric: validation_loss, or test_loss without --validation)",
        integer(min=1),
    )

    # parallelism
    mesh: str = _parallelism(
        "",
        "ranks on the data-, tensor- and pipeline-parallel axes, as dp=N,tp=N,pp=N; the first "
        "missing axis takes the remaining ranks (default: all ranks are dp)",
        optional_text,
        metavar="dp=N,tp=N,pp=N",
    )
    micro_batches: int = _parallelism(
        1,
        "split a rank's batch into this many micro-batches, for pipelining or gradient "
        "accumulation; their sizes may differ by one sample",
        integer(1, 4096),
    )
    pipeline_schedule: Literal["gpipe", "1f1b", "interleaved", "zb-h1"] = _parallelism(
        "1f1b", "order in which pipeline stages compute micro-batches"
    )
    pipeline_chunks: int | None = _parallelism(
        None,
        "with --pipeline-schedule interleaved: pipeline stages on each rank (default: 2)",
        integer(1, 10_000),
    )
    balance: Literal["equal", "auto"] = _parallelism(
        "equal",
        "divide a batch among data-parallel ranks equally, or by their measured speeds (auto)",
    )
    zero: int = _parallelism(
        0,
        "ZeRO stage, which shards among data-parallel ranks: 1 the optimizer state, 2 also "
        "gradients, 3 also parameters",
        integer(0, 3),
        metavar="STAGE",
    )
    recompute: bool = _parallelism(
        False,
        "activation checkpointing: recompute activations during backward instead of storing them",
    )
    dtype: Literal["f32", "f64", "bf16", "f16"] = _parallelism(
        "f32",
        "floating-point type; bf16 and f16 are for storing and sending, and on GPUs for the "
        "factors of products, while a master copy and the accumulators stay f32",
    )
    tf32: bool = _parallelism(
        False,
        "let GPUs from Ampere on round the f32 factors of the layers' products to TF32, for "
        "tensor cores; CPUs ignore it",
    )
    device: Literal["cpu", "cuda", "auto"] = _parallelism(
        "cpu",
        "where to train; cuda uses GPUs through cupy, and a node's ranks take its visible GPUs in "
        "turn; auto takes cuda if every rank has a GPU and no other option needs the CPU",
    )
    overlap: Literal["auto", "always", "never"] = _parallelism(
        "auto",
        "reduce gradients, and prefetch the weights of --zero 3, on a thread while layers compute "
        "(auto: on GPUs; on CPUs between nodes, if that can save time)",
    )
    bucket_bytes: int | None = _parallelism(
        None,
        "reduce gradients in buckets of about this many bytes (default: 1 to 25 MiB between "
        "nodes, by their number and the tuned network; 25 MiB where nothing can overlap)",
        integer(min=1),
        metavar="BYTES",
    )
    allreduce_algorithm: str = _parallelism(
        "auto",
        "the all-reduce algorithm; auto uses shared memory on one node, else a cost model "
        "chooses; mpi is the MPI library's MPI_Allreduce; nccl is NVIDIA's library",
        choice(*ALGORITHM_NAMES),
        metavar="NAME",
    )

    # strategy
    strategy: str = _strategy(
        "sync",
        f"when and how data-parallel ranks synchronize: {', '.join(strategies.CHOICES)}",
        metavar="NAME",
    )
    strategy_warmup_steps: int = _strategy(
        0, "local, diloco, gossip: synchronous steps at the start, before the replicas diverge"
    )
    fragments: int = _strategy(
        1,
        "local, diloco: send the parameters in this many fragments, spread over a round",
        integer(1, 1 << 16),
    )
    delay: int = _strategy(
        0,
        "local, diloco: steps that replicas make while a fragment is in flight, before its result "
        "is applied",
    )
    alpha: float | None = _strategy(
        None,
        "with --delay: weight of a replica's own parameters when a delayed result is applied "
        f"(default: {defaults(strategies.STRATEGIES, 'alpha')})",
        number(min=0, below=1),
        metavar="WEIGHT",
    )
    outer_lr: float | None = _strategy(
        None,
        f"diloco: learning rate of the outer optimizer (default: {_DILOCO['outer_lr']})",
        number(above=0, max=MAX_F32),
        metavar="RATE",
    )
    outer_momentum: float | None = _strategy(
        None,
        f"diloco: Nesterov momentum of the outer optimizer (default: {_DILOCO['outer_momentum']})",
        number(min=0, below=1),
        metavar="FACTOR",
    )
    global_every: int = _strategy(0, "gossip: average all replicas every N steps (0: never)")
    gossip_rate: float | None = _strategy(
        None,
        "gossip with --compress: fraction of the distance to its neighbors that a replica moves "
        "in a step (default: 1; 2R for topk:R; R/2 for randomk:R)",
        number(above=0, max=1),
        metavar="FRACTION",
    )
    pulls: Literal["exact", "bf16"] = _strategy(
        "exact",
        "ps:async, ps:ssp: send parameters to workers on other nodes unchanged (exact), or "
        "rounded to 16 bits (bf16)",
    )
    servers: int = _strategy(
        1,
        "ps: number of parameter servers, which are the highest ranks; the other ranks compute "
        "gradients",
        integer(min=1),
    )

    # compression
    compress: str = _compression(
        "none",
        lambda: (
            f"gradient compression: {', '.join(reduce.CHOICES)}, auto (the codec predicted to be "
            "fastest), or your own codec as file.py:function or package.module:function"
        ),
        metavar="CODEC",
    )
    compress_layers: tuple[tuple[str, str], ...] = _compression(
        (),
        "exceptions to --compress for some arrays, as in linear1.*=none,conv*=int4; an array "
        "takes the first pattern that matches",
        patterns,
        metavar="PATTERN=CODEC,...",
    )
    compress_warmup_steps: int = _compression(0, "uncompressed steps at the start")
    compress_smallest: int = _compression(
        4096, "send gradients uncompressed if fewer than this many elements are reduced together"
    )
    no_error_feedback: bool = _compression(
        False, "drop the compression residual instead of adding it to the next step's gradient"
    )
    fixed_micro_batch: int = _compression(
        8,
        "with --compress reproducible: samples that are computed together, whatever the number of "
        "ranks",
        integer(min=1),
    )

    # output
    run_dir: str | None = _output(
        None,
        "directory for all files of the run (default: runs/DATA-MODEL)",
        path,
        metavar="FOLDER",
    )
    dry_run: bool = _output(
        False,
        "print the model, its memory and the time of a step, and write nothing; makes no step if "
        "the memory would not suffice",
    )
    job_ranks: int | None = _output(
        None,
        "with --dry-run: only print the memory of a job with so many ranks, whatever was launched",
        integer(1, 1 << 20),
        metavar="N",
    )
    job_nodes: int | None = _output(
        None,
        "with --dry-run: the nodes of that job (default: one for each rank)",
        integer(1, 1 << 20),
        metavar="N",
    )
    job_memory_gb: float | None = _output(
        None,
        "with --dry-run: the memory of each node of that job, or with --device cuda of each GPU; "
        "if it is too little, name options that fit",
        number(above=0, max=100_000),
        metavar="GB",
    )
    metrics_file: str | None = _output(
        None,
        "file that gets a JSON line for each step (default: metrics.jsonl in the run's directory)",
        path,
        metavar="FILE",
    )
    metrics_textfile: str | None = _output(
        None,
        "file of Prometheus metrics, for node_exporter's textfile collector",
        textfile,
        metavar="FILE",
    )
    metrics_port: str | None = _output(
        None,
        "serve Prometheus metrics from rank 0: PORT on 127.0.0.1, or HOST:PORT (port 0: any free "
        "port)",
        address,
        metavar="PORT|HOST:PORT",
    )
    tensorboard: bool = _output(
        False, "write TensorBoard event files into the run's directory (needs tensorboardX)"
    )
    carbon_intensity: float | None = _output(
        None,
        "grams of CO2 per kWh of your electricity, to add emissions to the summary's energy",
        number(min=0),
        metavar="GRAMS",
    )
    plot: bool = _output(
        False,
        "plot the loss to loss.png, and a field to field.png, in --run-dir (needs matplotlib)",
    )
    trace_file: str | None = _output(
        None,
        "write the last step's timeline to this file, in Chrome's trace format; --plot adds a "
        "picture",
        path,
        metavar="FILE",
    )

    # checkpoints
    resume: str = _checkpoints(
        "requeue",
        "continue a run: requeue (only in a requeue of its job), never, auto (from the newest "
        "complete checkpoint, if there is one), or a checkpoint's path or URL",
        resume_source,
        metavar="requeue|never|auto|PATH",
    )
    checkpoint_steps: int = _checkpoints(
        500, "write a checkpoint every N steps and after each epoch (0: only at the end of the run)"
    )
    checkpoint_minutes: float | None = _checkpoints(
        None,
        "also write one after the step in which so many minutes have passed since the last (0: "
        f"never; default: {DEFAULT_MINUTES:g} in a job of Slurm or PBS, unless "
        "--checkpoint-steps is 0). Those of the default do not count towards --keep-checkpoints, "
        "and the next checkpoint replaces them",
        number(min=0, max=1e6),
        metavar="MINUTES",
    )
    checkpoint_dir: str | None = _checkpoints(
        None,
        "directory or URL for checkpoints, as in s3://bucket/run (default: checkpoints in the "
        "run's directory)",
        path,
        metavar="FOLDER|URL",
    )
    keep_best: (
        Literal["validation_loss", "validation_accuracy", "test_loss", "test_accuracy", "loss"]
        | None
    ) = _checkpoints(
        None,
        "also keep the checkpoint of the evaluation with the best value of this metric",
        metavar="METRIC",
    )
    keep_checkpoints: int = _checkpoints(
        DEFAULT_KEEP,
        "how many of the newest checkpoints to keep; a resume inherits it",
        integer(min=1),
    )
    signals: tuple[str, ...] = _checkpoints(
        ("USR1", "TERM"),
        "signals on which all ranks write a checkpoint and exit with code 85",
        signal_names,
        metavar="SIGNAL,...",
    )
    complete_step: bool = _checkpoints(
        False,
        "after a signal, complete the step and save it, however long it takes (default: drop a "
        "step of over a second between two micro-batches, and save the step before)",
    )

    # failures
    elastic: Literal["never", "shrink", "grow"] = _failures(
        "never",
        "when ranks fail, continue from the state in memory, without them (shrink) or with new "
        "ranks (grow); needs Open MPI 5's mpirun --with-ft ulfm",
    )
    spare_ranks: int = _failures(
        0,
        "with --elastic: the highest N ranks wait to replace failed ranks; at least two ranks "
        "must train",
    )
    redundancy: int | None = _failures(
        None,
        "copies of each optimizer shard (--zero, --strategy ps) on other ranks, so that a failure "
        "loses no shard (default: 1 with --elastic, else 0)",
        integer(0, 1),
    )
    stall_timeout: float | None = _failures(
        None,
        "seconds that ranks wait for a missing rank before they report what that rank is doing "
        "and end the job (default: 300)",
        number(above=0, max=environment.MAX_TIMEOUT_S, what="seconds"),
        metavar="SECONDS",
    )
    guard: bool = _failures(
        False,
        "find ranks that compute, store or send wrong bits: replay some steps on a neighbor rank, "
        "and compare gradients, payloads, parameters and optimizer state",
    )
    guard_every: int = _failures(
        500,
        "with --guard: check every N-th step, and the step before each checkpoint",
        integer(min=1),
    )
    guard_action: Literal["stop", "drop"] = _failures(
        "stop",
        "with --guard: after a fault, end with exit code 85 and name the rank's host (stop), or "
        "go on without the rank's share of the batch (drop)",
    )
    robust: str | None = _failures(
        None,
        lambda: (
            "combine the ranks' gradients by a rule that tolerates some wrong ones: "
            f"{', '.join(reduce.RULES)} (default: their mean)"
        ),
        metavar="RULE",
    )
    robust_momentum: float = _failures(
        0.0,
        "with --robust: each rank contributes a running mean of its gradients, with this weight "
        "of the past",
        number(min=0, below=1),
        metavar="FACTOR",
    )

    @property
    def codecs(self) -> list[str]:
        """That of --compress, and those of --compress-layers."""
        return [self.compress, *(codec for _, codec in self.compress_layers)]

    def by_name(self) -> dict[str, Any]:
        """Return the value of each option."""
        return {field.name: getattr(self, field.name) for field in dataclasses.fields(Options)}

    def replace(self, **values: Any) -> Self:
        """Return a copy with these values, unchecked."""
        return dataclasses.replace(self, **values)
