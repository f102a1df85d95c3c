"""Load a run's data set on all ranks, and find its tokenizer and chat template."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np

from hpcai.checkpoint import finding, storage
from hpcai.checkpoint.pretrained import hub
from hpcai.comm import SHARED_BYTES, Communicator, WorkGroup, broadcast_to_nodes, liveness, votes
from hpcai.common import progress
from hpcai.common.options import flag
from hpcai.data import migration, sources, validation
from hpcai.data.dataset import Dataset
from hpcai.data.encoding import scaled_samples
from hpcai.data.encoding.adapting import load_like
from hpcai.data.fingerprint import contents, describe_change
from hpcai.data.in_memory import arrays, sparse
from hpcai.data.language import chat, conversations, text, tokenizing
from hpcai.data.language.text import BYTES, FILE, Tokens, read_tokenizer
from hpcai.data.language.token_store import TokenStore
from hpcai.data.options import DataOptions, ReadingRules
from hpcai.errors import CheckpointError, DataError, FolderTaken, UsageError
from hpcai.nn.table import SPARSE
from hpcai.run import lock
from hpcai.train.builders import user_objects
from hpcai.train.builders.device import arrays_of
from hpcai.train.options import own_name
from hpcai.train.reporting import outputs
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data_files

USUAL_RULES = ReadingRules()


def load(settings: TrainingSettings, comm: Communicator) -> Dataset:
    """Return the data set on all ranks. Collective."""
    if data_files.is_read_together(settings):
        return data_files.dataset(settings, comm, lambda: load_tokens(settings))
    opened = load_text(settings, WorkGroup(comm)) if is_text_file(settings) else None
    return broadcast_dataset(
        comm, lambda: opened or load_local(settings, comm.rank == 0), function=function_of(settings)
    )


def function_of(settings: TrainingSettings) -> str:
    """Return the name in messages of the user's data function or objects; else empty."""
    return f"--data {settings.data}" if own_name.is_own(settings.data) else ""


def load_local(settings: TrainingSettings, fits_scales: bool = True) -> Dataset:
    """Return the data set on this rank only. A resumed run reads it as it did before.

    fits_scales: false on a rank that gets rank 0's scales from `broadcast_dataset`.
    """
    if is_text_file(settings):
        return cast(Dataset, load_text(settings, WorkGroup()))
    parent = settings.origins.readable_parent_meta()
    resumed = settings.origins.readable_resumed_meta()

    def read(rules: ReadingRules) -> Dataset:
        rules = rules._replace(encoding=settings.encoding or rules.encoding)
        data_options = settings.reading._replace(
            like=migration.encoding_of(resumed or parent),
            resumes=bool(resumed),
            encoding=rules.encoding or None,
            keeps_comments=rules.keeps_comments,
        )
        waiting: contextlib.AbstractContextManager[Any] = contextlib.nullcontext()
        if own_name.is_own(settings.data):
            waiting = progress.waiting_for(function_of(settings))
        with waiting:
            dataset = load_like(lambda options: _load(settings, options, fits_scales), data_options)
        if dataset.samples is None:
            dataset = migration.with_stored_classes(dataset, resumed)
        return arrays.as_f32(dataset)._replace(reading=rules._asdict())

    candidates = _possible_rules(settings, resumed)
    return _first_match(candidates, read, lambda dataset: _is_data_of(resumed, dataset))


def is_text_file(settings: TrainingSettings) -> bool:
    """Return whether the data are a file of text or of conversations."""
    return sources.form_of(settings.data) == "text" and not sources.uses_loader(settings.data)


def load_text(
    settings: TrainingSettings, ranks: WorkGroup, store: TokenStore | None = None
) -> Dataset | None:
    """Return the data set of such a file on rank 0, and None on the others. Collective.

    All ranks tokenize. A resumed run reads the file as it did before.
    """
    on_root = partial(tokenizing.only_on_root, ranks)
    resumed = on_root(settings.origins.readable_resumed_meta)
    template = on_root(lambda: chat_template(settings))
    held_out = settings.reading.validation
    folder = Path(settings.data_dir) if settings.data_dir else None

    def plan(rules: ReadingRules) -> text.TokenizingPlan:
        tokens = load_tokens(settings, rules)
        (path,) = sources.files(settings.data, folder)
        if template is None:
            return text.plan(path, settings.context, tokens, settings.test_fraction)
        dated = template._replace(now=rules.template_time)
        return conversations.plan(
            path,
            settings.context,
            tokens,
            dated,
            held_out,
            rules.verbatim_chat,
            settings.test_fraction,
        )

    def finish(dataset: Any, rules: ReadingRules) -> Dataset:
        if not settings.private:
            dataset = validation.split(dataset, held_out)
            dataset = dataset._replace(contents=contents(dataset))
        return dataset._replace(reading=rules._asdict())

    def read(rules: ReadingRules) -> Dataset:
        dataset: Dataset | None
        if settings.private:
            dataset = _load_private_text(settings, rules, ranks)
        else:
            dataset = tokenizing.run(lambda: plan(rules), ranks, store)
        return on_root(lambda: finish(dataset, rules))

    candidates = ranks.on_root(lambda: _possible_rules(settings, resumed, template))
    return _first_match(
        candidates, read, lambda dataset: ranks.on_root(lambda: _is_data_of(resumed, dataset))
    )


def _load_private_text(
    settings: TrainingSettings, rules: ReadingRules, ranks: WorkGroup
) -> Dataset:
    """As `load_text`, by these rules. Nothing is stored, since the run's folder may be public."""
    from hpcai.train.optional.private import data as private_data

    tokens = tokenizing.only_on_root(ranks, lambda: load_tokens(settings, rules))
    return private_data.load_text(settings, settings.reading._replace(tokens=tokens), ranks)


@contextlib.contextmanager
def storing_tokens(settings: TrainingSettings) -> Iterator[TokenStore]:
    """Yield the store of a run's tokens, where a requeued job also finds its checkpoints.

    A refused run removes what it has created there, and any other run what it did not use. Not
    collective.
    """
    of_checkpoints = storage.local(settings.checkpoint_dir) if settings.checkpoint_dir else None
    store = TokenStore((of_checkpoints or settings.folder) / lock.TOKENS)
    clean_up = store.remove_unused
    try:
        yield store
    except (UsageError, DataError, CheckpointError, FolderTaken):
        clean_up = store.remove_created
        raise
    finally:
        clean_up()


def _possible_rules(
    settings: TrainingSettings, resumed: dict[str, Any], template: chat.ChatTemplate | None = None
) -> list[ReadingRules]:
    """Return the rules of a new run, or those that the resumed run may have."""
    usual = USUAL_RULES
    if template and template.reads_clock:
        usual = ReadingRules(template_time=datetime.now().isoformat(timespec="seconds"))
    if not resumed:
        return [usual]
    return migration.possible_rules(resumed, settings.origins.resumed_path, settings.data, usual)


def _first_match(
    candidates: list[ReadingRules],
    read: Callable[[ReadingRules], Dataset],
    matches: Callable[[Dataset], bool],
) -> Dataset:
    """Return the data set by the first rules that match, else by the first rules."""
    if len(candidates) > 1:
        for rules in candidates:
            with contextlib.suppress(DataError):
                dataset = read(rules)
                if matches(dataset):
                    return dataset
    return read(candidates[0])


def _is_data_of(resumed: dict[str, Any], dataset: Dataset) -> bool:
    """Return whether a data set has the fingerprint in a checkpoint's metadata."""
    if dataset.samples is not None and not dataset.features:  # they have no fingerprint
        return True
    return not describe_change(resumed["data"], dataset.contents or contents(dataset))


def _load(settings: TrainingSettings, reading: DataOptions, fits_scales: bool) -> Dataset:
    """Read the data set.

    reading: that of `settings`, with an earlier run's encoding.
    """
    if settings.private:
        from hpcai.train.optional.private import data as private_data

        return private_data.load(settings, reading)
    if own_name.is_own(settings.data):
        if reading.lead or reading.sample_dim or reading.inputs or settings.fill_values:
            raise UsageError(data_files.FOR_NAMED_ARRAYS)
        dataset = user_objects.data(settings.data, reading.validation, reading)
        given = [name for name in sources.TABLE_OPTIONS if getattr(settings, name)]
        flags = [flag(name) for name in given if name != "impute"]
        if settings.model in SPARSE:
            flags.append(f"--model {settings.model}")
        if flags and "columns" not in (dataset.encoding or {}):
            raise UsageError(
                f"{flags[0]} is for tables, but --data {settings.data} gave "
                "arrays or samples; give (DataFrame, LABEL)"
            )
    else:
        folder = Path(settings.data_dir) if settings.data_dir else None
        dataset = sources.load_dataset(settings.data, folder, reading)
    if not fits_scales:
        return dataset
    if settings.own_model and not reading.impute and "sampled" not in (reading.like or {}):
        return dataset
    dataset = scaled_samples.fit_encoding(arrays.with_flat_labels(dataset), reading)
    if reading.like:
        return dataset
    return arrays.standardize_if_needed(dataset, reading.impute, reading.convolves)


def load_tokens(settings: TrainingSettings, rules: ReadingRules = USUAL_RULES) -> Tokens:
    """Return the run's tokenizer: that of --tokenizer, else of the resumed run, else of --weights.

    Raises: CheckpointError, UsageError.
    """
    path = tokenizer(settings)
    if path is None:
        if is_text_file(settings) and settings.weights and hub.folder_of(settings.weights):
            from hpcai.data.language import stored_tokenizer

            vocab_size = finding.newest(settings.weights).described.inputs.classes
            return stored_tokenizer.load_tokenizer(settings.weights, vocab_size)
        return BYTES

    # The checkpoint that the tokenizer belongs to, if any, knows the model's vocabulary.
    source = settings.weights or ("" if settings.tokenizer else str(path.parent))
    vocab_size = 0
    stored = None
    with contextlib.suppress(CheckpointError):  # a new run has no checkpoint yet
        if source:
            checkpoint = finding.newest(source)
            stored = finding.find_file(checkpoint.path, FILE)
            vocab_size = checkpoint.meta.get("inputs", {}).get("classes", 0)
    if settings.tokenizer and vocab_size and (stored is None or not _is_copy(stored, path)):
        # The user's own added tokens are never dropped.
        own = read_tokenizer(path, only_added_tokens=rules.only_added_tokens)
        vocab_size = max(vocab_size, own.size)
    tokens = read_tokenizer(path, rules.with_settings, vocab_size, rules.only_added_tokens)
    # Some models know more tokens than their tokenizer has.
    return tokens._replace(size=max(tokens.size, vocab_size))


def _is_copy(copy: Path, original: Path) -> bool:
    """Return whether a tokenizer.json equals another, verbatim or with its settings resolved."""
    from hpcai.data.tokenizer import folder as tokenizer_folder

    content = copy.read_bytes()
    if content == original.read_bytes():
        return True
    resolved = tokenizer_folder.read(original.parent, [FILE])
    return content == resolved.get(original.name)


def tokenizer(settings: TrainingSettings) -> Path | None:
    """Return the path of the run's tokenizer.json; None if tokens are bytes.

    Raises: UsageError if --tokenizer has none.
    """
    if sources.form_of(settings.data) != "text":
        return None
    stored = _resumed_file(settings, FILE)
    if settings.tokenizer is not None:
        named = Path(settings.tokenizer)
        for path in (named, named / FILE):
            if path.is_file():
                return stored if stored and _is_copy(stored, path) else path
        raise UsageError(f"--tokenizer {named} is not a file, nor a folder with a {FILE}")
    if stored:
        return stored
    of_weights = None
    if settings.weights:
        of_weights = finding.find_file(finding.newest(settings.weights).path, FILE)
    if sources.uses_loader(settings.data):
        beside_data = Path(sources.place_of(settings.data, settings.data_dir)) / FILE
        # A copy lacks the settings and the chat template that lie beside the model's.
        if beside_data.is_file() and not (of_weights and _is_copy(beside_data, of_weights)):
            return beside_data
    return of_weights


def tokenizer_files(settings: TrainingSettings) -> dict[str, bytes]:
    """Return the files of the run's tokenizer and chat template, by name."""
    return outputs.tokenizer_files(tokenizer(settings), chat_template(settings))


def _resumed_file(settings: TrainingSettings, name: str) -> Path | None:
    """Return a file that the resumed run keeps in its folder or beside its checkpoints, or None."""
    if not settings.origins.has_checkpoints():  # the folder's files are of a run that has died
        return None
    if settings.resume == "auto":
        # A job with another --checkpoint-dir may have written into the run's folder since.
        folders = settings.origins.folder.local_folders()
        if folders and (folders[-1] / FILE).is_file():
            return folders[-1] / name if (folders[-1] / name).is_file() else None
        in_run_dir = settings.folder / name
        if in_run_dir.is_file():
            return in_run_dir
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        # A run on bytes has no tokenizer, even if one happens to lie in a folder above it.
        trained_on_bytes = (
            settings.origins.resumed_meta.get("inputs", {}).get("classes") == BYTES.size
        )
        resumed = settings.origins.resumed_path
        if resumed and not trained_on_bytes:
            return finding.find_file(resumed, name)
    return None


def chat_template(settings: TrainingSettings) -> chat.ChatTemplate | None:
    """Return the chat template of a run on conversations; None for other data.

    It is the resumed run's, else that of --tokenizer or --weights, else a plain one.

    Raises: CheckpointError, UsageError.
    """
    if not sources.is_chat(settings.data):
        return None
    resumed = settings.origins.resumed_path
    if resumed:
        stored = _resumed_file(settings, chat.TEMPLATE_FILE)
        if not stored:
            stored = _resumed_file(settings, chat.CONFIG_FILE)
        template = chat.find(resumed)
        if not template and stored:
            template = chat.in_folder(stored.parent)
        if template:
            return template
    if settings.tokenizer:
        path = tokenizer(settings)
        if path and path.name == FILE:
            template = chat.in_folder(path.parent)
            if template:
                return template
    eos_ids: list[int] = []
    if settings.weights:
        source = finding.newest(settings.weights)
        template = chat.find(source.path)
        if template:
            return template
        eos_ids = list(source.described.inputs.eos_token_ids)
    tokens = load_tokens(settings)
    return conversations.plain_template(tokens.decode(tokens.begin), tokens.decode(eos_ids[:1]))


def broadcast_dataset(
    comm: Communicator,
    load: Callable[[], Dataset],
    elsewhere: Callable[[], Dataset] | None = None,
    function: str = "",
) -> Dataset:
    """Load the data set on rank 0 and broadcast it. Collective.

    So one process reads the files, and all ranks raise the same error. The ranks of a node hold one
    copy of large arrays and of sparse rows. Other objects that produce samples are not sent: every
    other rank makes its own.

    Args:
        load: loads the data set.
        elsewhere: makes such objects on the other ranks; by default `load`.
        function: see `function_of`.
    """
    ranks = WorkGroup(comm)
    loaded: list[Dataset] = []  # stays empty except on rank 0; on_root would broadcast a result

    def describe() -> tuple[Dataset, bool, bool]:
        """Load the data set, and return what the other ranks need to receive it.

        That is the data set with (shape, dtype) in place of each array, whether it has objects that
        produce samples, and whether those are sparse rows.
        """
        dataset = load()
        if not dataset.contents:
            dataset = dataset._replace(contents=contents(dataset))
        loaded.append(dataset)
        specs: dict[str, Any] = {
            name: (array.shape, array.dtype) for name, array in arrays_of(dataset).items()
        }
        is_sparse = dataset.samples is not None and all(
            isinstance(part, sparse.SparseRows) for part in dataset.samples
        )
        return dataset._replace(samples=None, **specs), dataset.samples is not None, is_sparse

    with liveness.waiting_for(function, comm):
        described, has_samples, is_sparse = ranks.on_root(describe)
    received: dict[str, Any] = {}
    for name, (shape, dtype) in arrays_of(described).items():
        array = np.require(arrays_of(loaded[0])[name], requirements=["C", "W"]) if loaded else None
        if comm.size > 1 and math.prod(shape) * dtype.itemsize >= SHARED_BYTES:
            received[name] = broadcast_to_nodes(comm, array, shape, dtype)
        else:
            received[name] = comm.broadcast(np.empty(shape, dtype) if array is None else array)
    samples = None
    if is_sparse:
        samples = ranks.share(lambda: loaded[0].samples)
        for part in samples or ():
            part.is_shared = comm.size > 1
    elif has_samples:
        with liveness.waiting_for(function, comm):
            samples = _samples(comm, lambda: loaded[0] if loaded else (elsewhere or load)())
    # Rank 0's scales hold on all ranks.
    return scaled_samples.with_encoding(described._replace(samples=samples, **received))


def _samples(comm: Communicator, load: Callable[[], Dataset]) -> tuple[Any, ...] | None:
    """Return this rank's objects that produce samples. Collective.

    Raises: if one rank fails, its own error on that rank, and DataError with the first error on the
        other ranks.
    """
    local_error: Exception | None = None

    def make() -> tuple[tuple[Any, ...] | None, list[int]]:
        """Return this rank's objects and their lengths; keep an error in `local_error`."""
        nonlocal local_error
        try:
            samples = load().samples
            return samples, [len(part) for part in samples or ()]
        except Exception as error:
            local_error = error
            raise DataError(
                f"another rank could not make the data: {type(error).__name__}: {error}"
            ) from None

    try:
        samples, lengths = WorkGroup(comm).on_all(make)
    except DataError:
        if local_error is None:
            raise
    if local_error is not None:
        raise local_error
    root_lengths = comm.broadcast_object(lengths)
    mismatch = votes.first(comm, lengths != root_lengths and f"rank {comm.rank} {lengths}")
    if mismatch:
        raise DataError(
            f"the data objects of rank 0 have lengths {root_lengths}, but on {mismatch}; lengths "
            "must be equal"
        )
    return samples
