"""The checkpoints of a run: saving, finding, checking, resuming."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.checkpoint import finding, format, naming, storage
from hpcai.checkpoint.format import BrokenCheckpoint, CheckpointReader, NewerCheckpoint
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.pretrained.hub import BESIDE_WEIGHTS
from hpcai.checkpoint.storage import Store
from hpcai.comm.communicator import Communicator
from hpcai.core.text import counted
from hpcai.errors import CheckpointError
from hpcai.parallel.mesh import sizes
from hpcai.parallel.stages import Cut
from hpcai.train.buckets import OVERLAPPED_BUCKET_BYTES
from hpcai.train.checkpoints import identity, initial_weights, lock, target
from hpcai.train.checkpoints.saving import Saver
from hpcai.train.checkpoints.target import open_store
from hpcai.train.history import Progress
from hpcai.train.options import own_name, remarks
from hpcai.train.options.options import Options
from hpcai.train.private import ledger
from hpcai.train.replica import Replica
from hpcai.train.reporting import provenance
from hpcai.train.state import arrays, restoring

WRITTEN = (
    "checkpoints",
    "events.jsonl",
    "metrics.jsonl",
    "summary.json",
    "loss.png",
    "tensorboard",
    "report.html",
    *BESIDE_WEIGHTS,
    ledger.FILE,
)
"""The names of the files and folders that a run writes into its folder."""


def folders(options: Options) -> list[Path]:
    """Return the local folders that a run writes into and locks: the run's folder and the folder of its checkpoints."""
    checkpoints = storage.local(target.location(options))
    return [Path(options.run_dir or "runs"), *([] if checkpoints is None else [checkpoints])]


def prepare(options: Options, comm: Communicator) -> Store:
    """Return the store of checkpoints, on all ranks. Collective.

    Rank 0 checks that the store is writable, and removes incomplete files of an earlier run.
    Raises: CheckpointError or OSError, on all ranks alike.
    """
    store = comm.on_all(lambda: open_store(options))

    def probe() -> None:
        try:
            store.probe()
            store.discard()
        except OSError as error:
            raise CheckpointError(
                f"checkpoints cannot be written to {options.checkpoint_dir or options.run_dir}: {error}"
            ) from None

    comm.on_root(lambda: require_checkpoint(options))
    comm.on_root(probe)
    return store


def require_checkpoint(options: Options) -> None:
    """Raise CheckpointError if --resume names no checkpoint. Runs before any file is written."""
    if options.resume not in ("never", "auto"):
        store, name = target.resolve(options)
        if name and (problem := finding.why_absent(store, name)):
            raise CheckpointError(f"--resume {options.resume} {problem}; {finding.ADVICE}, or leave --resume out to start afresh")


def resumed_meta(options: Options) -> dict[str, Any]:
    """Return the metadata of the checkpoint that the run resumes; empty if there is none. On one rank."""
    reader = target.newest(options)
    return {} if reader is None else reader.meta


def resumed_path(options: Options) -> str:
    """Return the path of the checkpoint that the run resumes; empty if there is none. On one rank."""
    reader = target.newest(options)
    return "" if reader is None else reader.path


def has_checkpoints(options: Options) -> bool:
    """Return whether --resume names any checkpoint, even a broken one. On one rank."""
    if options.resume == "never":
        return False
    try:
        store, name = target.resolve(options)
        return bool(name or store.names())
    except (CheckpointError, OSError):
        return True  # `prepare` reports the error


def is_outdated(options: Options, store: Store, step: int) -> bool:
    """Return whether the resumed checkpoint is from an earlier version and lacks what predictions need.

    Such a checkpoint is written again, even if no step is left. Only a local folder can replace a checkpoint atomically, so in
    other stores the old checkpoint stays.
    """
    meta = resumed_meta(options)
    return bool(meta) and "inputs" not in meta and (isinstance(store, LocalStore) or naming.name_of(step) not in store.names())


def changed(options: Options, step: int) -> str:
    """Describe the options that differ from those of the resumed checkpoint, which has this step. On one rank."""
    with contextlib.suppress(CheckpointError, OSError):
        store, name = target.resolve(options)
        if options.resume != "never" and name in ("", naming.name_of(step)):
            return remarks.changed(format.open_checkpoint(store, naming.name_of(step)).meta.get("options"), options)
    return ""


def compression(options: Options) -> str | None:
    """Return the choice of --compress in the checkpoint that the run resumes; None if there is none."""
    return resumed_meta(options).get("compress")


def cut(options: Options, comm: Communicator) -> Cut:
    """Return the cut of pipeline stages in the resumed checkpoint, if it has as many stages; else None. Collective."""

    def find() -> Cut:
        meta = resumed_meta(options) if options.mesh else {}
        same = meta.get("cut") and meta["mesh"]["pp"] == sizes(options.mesh, comm.size).pp
        return meta["cut"] if same and len(meta["cut"]) == meta["mesh"]["pp"] * (options.pipeline_chunks or 1) else None

    return comm.on_root(find)


def bucket_bytes(options: Options, comm: Communicator) -> int | None:
    """Return the resumed checkpoint's size of buckets, if it was written on this layout of several nodes. Collective.

    A checkpoint that records no size is from a version whose overlapped buckets had a fixed size.
    """

    def find() -> int | None:
        meta = resumed_meta(options)
        if "buckets" not in meta:
            return OVERLAPPED_BUCKET_BYTES if meta.get("ranks") == comm.size else None
        return meta["buckets"]["bytes"] if meta["buckets"]["layout"] == str(comm.layout) else None

    return comm.on_root(find) if len(comm.layout.nodes) > 1 else None


def start(options: Options, replica: Replica, comm: Communicator, folder: Path) -> Progress:
    """Return the progress from which to begin. With a checkpoint, `replica` is filled from it. Without one, files of an earlier
    run in `folder` are moved to previous-N, so that runs do not mix. Collective.

    Of several checkpoints, the newest readable one is used. Each broken one is named in a line on rank 0's stderr.
    Raises: CheckpointError, on all ranks, if no candidate can be read, or the checkpoint belongs to another run.
    """
    progress = restored(options, replica, comm)
    if progress is None:
        comm.on_root(lambda: require_free(options))
        parents = [*initial_weights.initialize(options, replica, comm), *([replica.teacher] if replica.teacher else [])]
        kept = ledger.FILE if options.private and options.resume != "never" else ""  # steps before the first checkpoint count
        comm.on_root(lambda: _set_aside_with_notice(folder, kept))
        return Progress(parents=parents)
    return progress


def restored(options: Options, replica: Replica, comm: Communicator) -> Progress | None:
    """Fill `replica` from a checkpoint as in `start`; return None if there are no checkpoints. Writes nothing. Collective."""
    if options.resume == "never":
        return None
    store, name = comm.on_root(lambda: target.resolve(options))

    def read(source: CheckpointReader) -> _Loaded:
        comm.on_root(lambda: identity.check(source, options, replica))
        return _Loaded(source, restoring.read(replica, source))

    try:
        loaded = finding.search(store, name, read, comm)
    except NewerCheckpoint as error:
        raise CheckpointError(f"{error}, or give an older checkpoint with --resume") from None
    except BrokenCheckpoint as error:
        raise CheckpointError(f"{error}; give another one with --resume, or start afresh without it") from None
    return None if loaded is None else _restore(loaded, replica, comm)


class _Loaded(NamedTuple):
    """A checkpoint, and the arrays that this rank has read from it."""

    source: CheckpointReader
    read: restoring.LoadedState


def _restore(loaded: _Loaded, replica: Replica, comm: Communicator) -> Progress:
    meta = loaded.source.meta
    initial_weights.keep_eos_tokens(replica, loaded.source)
    layout_index, counters = arrays.layout_index(replica), meta["counters"]
    named = {"loss_scale": meta["loss_scale"]} | (meta.get("strategy") or {})
    restoring.restore(replica, loaded.read, counters[layout_index if layout_index < len(counters) else 0], named)
    progress, earlier = Progress.of(meta["progress"]), meta.get("parents") or []
    resumed = comm.on_root(lambda: initial_weights.parent("resume", loaded.source))
    progress.parents = [*(parent for parent in earlier if parent["relation"] != "resume"), resumed]
    return progress


def leave_branch(store: Store, step: int) -> None:
    """Set aside all checkpoints after `step`, the step from which a run continues. On rank 0.

    These checkpoints are broken or belong to a branch that the run abandons, and --resume auto would use them.
    """
    later = [name for name in store.names() if naming.step_of(name) > step]
    if later:
        aside = store.set_aside(later)
        checkpoints = f"{counted(len(later), 'later checkpoint')} {'was' if len(later) == 1 else 'were'}"
        warning = f"the run continues after step {step:,}; {checkpoints} moved to {aside}"
        print(f"hpcai: warning: {warning}", file=sys.stderr, flush=True)


def save(options: Options, replica: Replica, progress: Progress, saver: Saver) -> None:
    """Start to write a checkpoint (see Saver.save). Collective."""
    saver.save(progress.step, _meta(options, replica, progress, saver.comm.rank))


def require_savable(options: Options, replica: Replica, progress: Progress, saver: Saver, saves: int) -> None:
    """Raise CheckpointError, on all ranks, if the run could not write its checkpoints. saves: how many it will write. Collective."""
    at_once = options.keep_checkpoints + 1 + (options.keep_best is not None)  # an old one goes when the new one is complete
    missing = saver.comm.on_root(lambda: at_once - len(saver.store.names()))
    count = 0 if options.prune else min(saves, max(1, missing))  # pruning shrinks checkpoints by an unknown amount
    saver.require_possible(progress.step, _meta(options, replica, progress, saver.comm.rank), count)


def _meta(options: Options, replica: Replica, progress: Progress, rank: int) -> dict[str, Any]:
    """Return what a checkpoint's manifest says about the run."""
    meta: dict[str, Any] = {"identity": identity.of(options, replica), "progress": progress.fields()}
    meta |= {"compress": options.compress, "cut": replica.cut, "options": remarks.recorded(options)}
    meta["data"] = identity.data_of(replica)
    if time := (replica.contents or {}).get(identity.TEMPLATE_TIME):
        meta[identity.TEMPLATE_TIME] = time
    meta["buckets"] = {"bytes": replica.bucket_bytes, "layout": str(replica.mesh.world.layout)}
    named = arrays.named_counters(replica)
    meta |= {"loss_scale": named.pop("loss_scale", None), "strategy": named}
    if options.keep_best is not None:
        meta["keeps_best"] = True
    if replica.base is not None:
        meta["base"] = replica.base.places
    if replica.encoding is not None:
        meta["encoding"] = replica.encoding
    meta["inputs"] = replica.inputs | {"own_model": own_name.is_own(options.model or "")}
    if rank == 0:  # rank 0 writes the manifest
        meta |= {"provenance": provenance.for_options(options), "parents": progress.parents}
        meta |= {} if progress.privacy is None else {"privacy": ledger.statement(progress.privacy)}
    return meta


def newest(folder: Path) -> Path | None:
    """Return the newest checkpoint of a run's folder; None if there is none."""
    checkpoints = format.all_in(folder / "checkpoints")
    return checkpoints[-1] if checkpoints else None


def _set_aside_with_notice(folder: Path, kept: str = "") -> None:
    """Before a fresh run, move an earlier run's files aside and print a notice. kept: the name of a file that stays."""
    if _set_aside(folder, kept):
        notice = f"files of an earlier run in {folder} were moved to its previous-N folders; take --resume auto to continue a run"
        print(f"hpcai: {notice}", file=sys.stderr, flush=True)


def require_free(options: Options) -> None:
    """Raise CheckpointError if a fresh run would mix its checkpoints with those of another run."""
    if options.checkpoint_dir and open_store(options).names():
        raise CheckpointError(
            f"{options.checkpoint_dir} has checkpoints of an earlier run; continue that run with --resume auto, "
            "or give another --checkpoint-dir"
        )


def _set_aside(folder: Path, kept: str = "") -> bool:
    """Move all files of an earlier run except locks; return whether there were any. A link's target stays on its file system."""
    present = [folder / name for name in WRITTEN if name != kept and (folder / name).exists()]
    present = [path for path in present if not path.is_dir() or _has_files(path)]
    old = folder / naming.next_previous(path.name for path in folder.iterdir())
    for path in present:
        if path.is_dir() and path.is_symlink():
            LocalStore(path).set_aside(LocalStore(path).names())
            continue
        old.mkdir(exist_ok=True)
        if not path.is_dir():
            path.rename(old / path.name)
            continue
        (old / path.name).mkdir()
        for child in sorted(path.iterdir(), reverse=True):  # the newest first, as in LocalStore.set_aside
            if child.name != lock.NAME:
                child.rename(old / path.name / child.name)
    return bool(present)


def _has_files(folder: Path) -> bool:
    """Return whether a folder has files other than a lock; for a link, whether its target has a checkpoint."""
    names = (
        LocalStore(folder).names()
        if folder.is_symlink()
        else [child.name for child in folder.iterdir() if child.name != lock.NAME]
    )
    return bool(names)
