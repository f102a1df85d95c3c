"""Loads a run's data set on all ranks, and checks it against the options before the run writes any file."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import sys
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.checkpoint import finding, naming
from hpcai.checkpoint.pretrained import hub
from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.data import arrays, augment, chat, conversations, older, sources
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import Contents, as_checkpoint_read, changed, contents, with_checkpoint_scale
from hpcai.data.loading.ranks import SHARED_BYTES, CommunicatorRanks, broadcast_to_nodes
from hpcai.data.options import DataOptions
from hpcai.data.sparse import SparseRows
from hpcai.data.text import BYTES, FILE, Tokens, of_file
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.data.validation import Validation
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.inference.tokens import load_tokenizer
from hpcai.nn.table import SPARSE
from hpcai.train import early_stopping
from hpcai.train.builders import base_model, device, own_codec, parts, teacher, user_objects
from hpcai.train.checkpoints import resume
from hpcai.train.checkpoints.identity import TEMPLATE_TIME
from hpcai.train.options import own_name
from hpcai.train.options.options import SMALL_TABLE, Options, flag
from hpcai.train.private import data as private_data
from hpcai.train.reporting import curve
from hpcai.train.setup import data_files, fine_tuning, small_table

MAX_RUN_DAYS = 7
"""For a checkpoint that lacks the date which its chat template wrote, this many days before the checkpoint are tried."""


class _Reading(NamedTuple):
    """What the tokens of a file depend on, besides the options.

    Attributes:
        time: the time for a chat template that reads the clock, in ISO format; else empty.
        as_released: whether to read tokenizers and conversations as earlier versions did.
        with_settings: see data.text.of_content.
    """

    time: str = ""
    as_released: bool = False
    with_settings: bool = False


def load(options: Options, comm: Communicator) -> Dataset:
    """Return the data set that the options name, on all ranks. Collective."""
    return data_files.dataset(options, comm, lambda: tokens_of(options)) or broadcast_dataset(comm, lambda: load_local(options))


def load_local(options: Options) -> Dataset:
    """Return the data set that the options name, on this rank only. A resumed run gets it as the earlier run read it."""
    options, source = small_table.inherited(options), options.weights or options.teacher
    parent, resumed = dict[str, Any](), dict[str, Any]()
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        parent = finding.newest(source).meta if source else {}
    with contextlib.suppress(CheckpointError, OSError):
        resumed = resume.resumed_meta(options)
    earlier = resumed or parent
    template = chat_template(options)
    time = ""
    if template and template.reads_clock:
        time = resumed.get(TEMPLATE_TIME) or datetime.now().isoformat(timespec="seconds")

    def read(reading: _Reading) -> Dataset:
        return _load(options, earlier, template and template._replace(now=reading.time), reading)

    reading = _Reading(time)
    if resumed.get("data") and (template or tokenizer(options)):
        reading, dataset = _with_fingerprint(resumed["data"], read, [reading, *_earlier_readings(options, resumed, time)])
    else:
        dataset = read(reading)
    if reading.time:
        dataset = dataset._replace(contents=contents(dataset) | {TEMPLATE_TIME: reading.time})
    dataset = with_checkpoint_scale(dataset, parent, f"{source} learnt them")
    return as_checkpoint_read(dataset, resumed) if resumed and dataset.samples is None else dataset


def _earlier_readings(options: Options, resumed: dict[str, Any], time: str) -> Iterator[_Reading]:
    """Yield the ways in which an earlier version may have read the file of a resumed run."""
    yield _Reading(time, as_released=True)
    if not sources.is_chat(options.data):
        yield _Reading(as_released=True, with_settings=True)
    elif time and TEMPLATE_TIME not in resumed:
        manifest = Path(resume.resumed_path(options)) / naming.MANIFEST
        written = datetime.fromtimestamp(manifest.stat().st_mtime) if manifest.is_file() else datetime.now()
        for days in (*range(MAX_RUN_DAYS + 1), -1):  # the run's time zone may have been ahead
            yield _Reading((written - timedelta(days)).isoformat(timespec="seconds"), as_released=True)


def _with_fingerprint(
    expected: Contents, read: Callable[[_Reading], Dataset], readings: list[_Reading]
) -> tuple[_Reading, Dataset]:
    """Return the first reading that gives this fingerprint, else the first of all, and its data set."""
    for reading in readings:
        with contextlib.suppress(DataError):
            dataset = read(reading)
            if dataset.samples is not None or not changed(expected, dataset.contents or contents(dataset)):
                return reading, dataset
    return readings[0], read(readings[0])


def _load(options: Options, earlier: dict[str, Any], template: chat.ChatTemplate | None, reading: _Reading) -> Dataset:
    """Read the data set. earlier: the metadata of the checkpoint that the run starts from or learns from, if any."""
    like = older.encoding_of(earlier)
    stops_early = "validation" in (options.auto_options or ())
    data_options = DataOptions(
        label=options.label_column,
        ignore=options.ignore_columns,
        context=options.context,
        categorical=options.categorical_columns,
        task=options.task,
        validation=None if options.validation is None else Validation(options.validation, options.seed),
        tokens=tokens_of(options, reading.with_settings, reading.as_released),
        hash_bits=options.hash_bits if options.model in SPARSE else 0,
        impute=options.impute,
        columns=options.columns,
        missing=options.missing_values,
        decimal=options.decimal,
        encoding=options.encoding,
        has_header=not options.no_header,
        group=options.group_column,
        time=options.time_column,
        weight=options.weight_column,
        validation_if_small=Validation(SMALL_TABLE["validation"], options.seed) if stops_early else None,
        like=like,
        template=template,
        as_released=reading.as_released,
    )
    if options.private:
        return private_data.load(options, data_options)
    if own_name.is_own(options.data):
        dataset = user_objects.data(options.data, data_options.validation, data_options)
        _require_table_options(options, dataset)
    else:
        dataset = sources.load_dataset(options.data, Path(options.data_dir) if options.data_dir else None, data_options)
    if like is not None:
        return arrays.standardized(dataset, like["scales"]) if "scales" in like else dataset
    return dataset if own_name.is_own(options.model or "") else arrays.standardized(dataset)


def _require_table_options(options: Options, dataset: Dataset) -> None:
    """Raise UsageError for options of tables if the user's own data are no DataFrame."""
    given = [flag(name) for name in sources.TABLE_OPTIONS if getattr(options, name)]
    given += [f"--model {options.model}"] * (options.model in SPARSE)
    if given and "columns" not in (dataset.encoding or {}):
        raise UsageError(f"{given[0]} is for tables, but --data {options.data} gave arrays or samples; give (DataFrame, LABEL)")


def tokens_of(options: Options, with_settings: bool = False, as_released: bool = False) -> Tokens:
    """Return the run's tokenizer: that of --tokenizer, else of the resumed run, else of --weights.

    with_settings, as_released: see data.text.of_file. Raises: CheckpointError, UsageError.
    """
    path = tokenizer(options)
    if path is None:
        is_text = sources.form_of(options.data) == "text" and not sources.is_loaded(options.data)
        if is_text and options.weights and hub.folder_of(options.weights):
            return load_tokenizer(options.weights, finding.newest(options.weights).meta["inputs"]["classes"])
        return BYTES
    source, classes, own = options.weights or ("" if options.tokenizer else str(path.parent)), 0, None
    with contextlib.suppress(CheckpointError):  # a new run has no checkpoint yet
        if source:
            checkpoint = finding.newest(source)
            classes, own = checkpoint.meta.get("inputs", {}).get("classes", 0), finding.find_file(checkpoint.path, FILE)
    if options.tokenizer and classes and (own is None or not _is_copy(own, path)):
        classes = max(classes, of_file(path, False, 0, as_released).size)  # the user's own added tokens are never dropped
    tokens = of_file(path, with_settings, classes, as_released)
    return tokens._replace(size=max(tokens.size, classes))  # some models know more tokens than their tokenizer has


def _is_copy(copy: Path, original: Path) -> bool:
    """Return whether a tokenizer.json is another one, as it is or with its settings resolved."""
    content = copy.read_bytes()
    return content == original.read_bytes() or content == tokenizer_folder.read(original.parent, [FILE]).get(original.name)


def tokenizer(options: Options) -> Path | None:
    """Return the path of the run's tokenizer.json; None if tokens are bytes. Raises: UsageError if --tokenizer has none."""
    if sources.form_of(options.data) != "text":
        return None
    stored = _resumed_file(options, FILE)
    if options.tokenizer is None and stored:
        return stored
    if options.tokenizer is None and sources.is_loaded(options.data):
        beside = Path(sources.place_of(options.data, options.data_dir)) / FILE
        if beside.is_file():
            return beside
    if options.tokenizer is None:
        return finding.find_file(finding.newest(options.weights).path, FILE) if options.weights else None
    named = Path(options.tokenizer)
    if existing := next((path for path in (named, named / FILE) if path.is_file()), None):
        return stored if stored and _is_copy(stored, existing) else existing
    raise UsageError(f"--tokenizer {named} is no file, nor a folder with a {FILE}")


def _resumed_file(options: Options, name: str) -> Path | None:
    """Return a file that the resumed run keeps beside its checkpoints or in its folder; None if there is none."""
    if options.resume == "never":
        return None
    if options.resume == "auto" and (in_run_dir := Path(options.run_dir or "runs") / name).is_file():
        return in_run_dir
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        has_bytes = resume.resumed_meta(options).get("inputs", {}).get("classes") == BYTES.size
        if (resumed := resume.resumed_path(options)) and not has_bytes:  # above such a run a tokenizer may lie by chance
            return finding.find_file(resumed, name)
    return None


def chat_template(options: Options) -> chat.ChatTemplate | None:
    """Return the template of a run on conversations: the resumed run's, else that of --tokenizer or --weights, else a plain one.

    Raises: CheckpointError, UsageError.
    """
    if not sources.is_chat(options.data):
        return None
    if resumed := resume.resumed_path(options):
        stored = _resumed_file(options, chat.TEMPLATE_FILE) or _resumed_file(options, chat.CONFIG_FILE)
        if template := chat.find(resumed) or (stored and chat.in_folder(stored.parent)):
            return template
    if options.tokenizer and (path := tokenizer(options)) and path.name == FILE and (template := chat.in_folder(path.parent)):
        return template
    ends: list[int] = []
    if options.weights:
        source = finding.newest(options.weights)
        if template := chat.find(source.path):
            return template
        ends = source.meta.get("inputs", {}).get("eos_token_ids") or []
    tokens = tokens_of(options)
    return conversations.plain_template(tokens.decode(tokens.begin), tokens.decode(ends[:1]))


def broadcast_dataset(comm: Communicator, load: Callable[[], Dataset], elsewhere: Callable[[], Dataset] | None = None) -> Dataset:
    """Load the data set on rank 0 and broadcast it, so that one process reads the files and all ranks raise the same error.

    Collective. The ranks of a node hold one copy of large arrays and of sparse rows. Other objects that produce samples are not
    sent: every other rank makes its own by calling `elsewhere`, by default `load`.
    """
    loaded: list[Dataset] = []

    def describe() -> tuple[Dataset, bool, bool]:
        dataset = load()
        loaded.append(dataset if dataset.contents else dataset._replace(contents=contents(dataset)))
        empty: dict[str, Any] = {name: (array.shape, array.dtype) for name, array in _arrays(loaded[0]).items()}
        is_sparse = dataset.samples is not None and all(isinstance(part, SparseRows) for part in dataset.samples)
        return loaded[0]._replace(samples=None, **empty), dataset.samples is not None, is_sparse

    described, has_samples, is_sparse = comm.on_root(describe)
    received: dict[str, Any] = {}
    for name, (shape, dtype) in _arrays(described).items():
        array = np.require(_arrays(loaded[0])[name], requirements=["C", "W"]) if loaded else None
        if comm.size > 1 and math.prod(shape) * dtype.itemsize >= SHARED_BYTES:
            received[name] = broadcast_to_nodes(comm, array, shape, dtype)
        else:
            received[name] = comm.broadcast(np.empty(shape, dtype) if array is None else array)
    samples = None
    if is_sparse:
        samples = CommunicatorRanks(comm).share(lambda: loaded[0].samples)
        for part in samples or ():
            part.is_shared = comm.size > 1
    elif has_samples:
        samples = _samples(comm, lambda: loaded[0] if loaded else (elsewhere or load)())
    return described._replace(samples=samples, **received)


def _samples(comm: Communicator, load: Callable[[], Dataset]) -> tuple[Any, ...] | None:
    """Return this rank's objects that produce samples. Collective.

    Raises: if one rank fails, its own error on that rank, and DataError with the first error on the other ranks.
    """
    samples, failure = None, None
    try:
        samples = load().samples
    except Exception as error:
        failure = error
    first_failure = votes.first(comm, None if failure is None else f"{type(failure).__name__}: {failure}")
    if failure is not None:
        raise failure
    if first_failure:
        raise DataError(f"another rank could not make the data: {first_failure}")
    lengths = [len(part) for part in samples or ()]
    of_root = comm.broadcast_object(lengths)
    if other := votes.first(comm, lengths != of_root and f"rank {comm.rank} {lengths}"):
        raise DataError(f"the data objects of rank 0 have lengths {of_root}, but on {other}; lengths must be equal")
    return samples


def _arrays(dataset: Dataset) -> dict[str, Any]:
    names = ("x_train", "y_train", "x_test", "y_test", "x_validation", "y_validation", "sample_weights")
    return {name: array for name in names if (array := getattr(dataset, name)) is not None}


def load_checked(options: Options, comm: Communicator, ranks: int) -> tuple[Options, Dataset]:
    """Return, on all ranks, the options with the defaults for this data, and the data set of `prepare`. Collective.

    options: as builders/device.py resolves them. The result has "cpu" or "cuda" as its device.
    """
    options, dataset = _load_with_defaults(options, comm, ranks)
    if options.device == "auto":
        options = dataclasses.replace(options, device=comm.on_root(lambda: _device_for_own_objects(options, dataset, ranks)))
    return options, dataset


def _device_for_own_objects(options: Options, dataset: Dataset, ranks: int) -> Literal["cpu", "cuda"]:
    """Return the device for --device auto where all ranks have GPUs: the CPU if one of the user's objects needs it."""
    try:
        _check_own_objects(dataclasses.replace(options, device="cuda"), dataset, ranks)
    except UsageError as error:
        _check_own_objects(dataclasses.replace(options, device="cpu"), dataset, ranks)
        log.notice(f"--device auto takes the CPU: {error}")
        return "cpu"
    return "cuda"


def _load_with_defaults(options: Options, comm: Communicator, ranks: int) -> tuple[Options, Dataset]:
    values = comm.on_root(lambda: fine_tuning.defaults(options, ranks)) if options.weights else {}
    if not values:
        return _load_checked(options, comm, ranks)
    shorter = comm.on_root(lambda: vars(fine_tuning.with_fitting_context(dataclasses.replace(options, **values), load_local)))
    options = dataclasses.replace(options, context=shorter["context"], architecture=shorter["architecture"])
    _, dataset = _load_checked(Options(**shorter), comm, ranks)
    options = dataclasses.replace(options, **comm.on_root(lambda: fine_tuning.defaults(options, ranks, dataset)))
    if comm.rank == 0:
        log.notice(fine_tuning.note(options))
    return dataclasses.replace(options, auto_options=()), dataset


def _load_checked(options: Options, comm: Communicator, ranks: int) -> tuple[Options, Dataset]:
    if dataset := data_files.dataset(options, comm, lambda: tokens_of(options)):
        comm.on_root(lambda: prepare(options, ranks, dataset).name)  # the data set itself cannot be sent
        return dataclasses.replace(options, auto_options=()), dataset
    dataset = broadcast_dataset(comm, lambda: prepare(options, ranks), lambda: load_local(options))
    names = (*SMALL_TABLE, "auto_options")
    chosen = comm.on_root(
        lambda: {name: value for name, value in vars(small_table.resolve(options, dataset)).items() if name in names}
    )
    return dataclasses.replace(options, **chosen), dataset


def check_options(options: Options, ranks: int) -> None:
    """Raise UsageError for options that cannot work on these ranks. Only a resumed run may have a batch that does not fit."""
    parts.check(options, ranks)
    if options.resume == "auto" and not resume.has_checkpoints(options):
        parts.check(dataclasses.replace(options, resume="never"), ranks)


def prepare(options: Options, ranks: int, opened: Dataset | None = None) -> Dataset:
    """Reject options that cannot work, and load the data unless `opened` has them. Runs on rank 0, before any file is written.

    Raises: UsageError, DataError.
    """
    check_options(options, ranks)
    if options.plot:
        curve.require_matplotlib()
    dataset = opened or load_local(options)
    options = small_table.resolve(options, dataset)
    _check_range(options, dataset)
    if options.augment:
        augment.check(options.augment, dataset, options.image_channels)
    early_stopping.require(options, dataset)
    if options.optimizer == "muon":
        parts.require_matrices(parts.build_model(options, dataset))
    if options.device != "auto":
        _check_own_objects(options, dataset, ranks)
    if options.lora_rank:
        base_model.require(options, parts.build_model(options, dataset))
    if options.teacher:
        teacher.require(options, dataset, parts.build_model(options, dataset))
    if options.strategy == "hogwild" and dataset.samples and isinstance(dataset.samples[0], SparseRows):
        _ = dataset.samples[0].frequent  # this reorders the cells; later each rank would need a copy for that
    for note in filter(None, (*dataset.notes, small_table.note(options, dataset))):
        print(note if note.startswith(" ") else f"hpcai: {note}", file=sys.stderr)
    for warning in dataset.warnings:
        log.warn(warning)
    return dataset


def _check_own_objects(options: Options, dataset: Dataset, ranks: int) -> None:
    """Raise UsageError if the user's own model, optimizer or codec does not work with the data, or on the device."""
    for name in filter(own_name.is_own_codec, (options.compress, *(codec for _, codec in options.compress_layers))):
        own_codec.check(name, device.library_of(options))
    if not own_name.is_own(options.model or "") and not own_name.is_own(options.optimizer):
        return
    model = parts.build_model(options, dataset)
    early_stopping.require_accuracy(options, model)
    if own_name.is_own(options.model or ""):
        is_divided = ranks * options.micro_batches > 1
        user_objects.check_forward(options.model or "", model, dataset, is_divided, device.library_of(options))
    parts.build_optimizer(options, model)


def _check_range(options: Options, dataset: Dataset) -> None:
    """Raise UsageError for features that are too large for --dtype f16."""
    if options.dtype == "f16" and not dataset.context and dataset.samples is None:
        sides = [x for x in (dataset.x_train, dataset.x_test, dataset.x_validation) if x is not None]
        ends = [float(end) * dataset.scale + dataset.shift for x in sides for end in (x.min(), x.max())]
        worst, limit = max(ends, key=abs), float(np.finfo(np.float16).max)
        if abs(worst) > limit:
            raise UsageError(f"--dtype f16 holds numbers up to {limit:,.0f}, but the data have {worst:.6g}; take bf16 or f32")
