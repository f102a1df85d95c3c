"""Trains a version again from its card, and compares the parameters with the registered ones."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import finding, naming, weights
from hpcai.checkpoint.described import RunMetadata
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import READING, Communicator, WorkGroup
from hpcai.common.options import flag
from hpcai.common.text import counted
from hpcai.common.version import __version__
from hpcai.data.fingerprint import describe_change
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.state import Version
from hpcai.tools.registry.verifying import verified
from hpcai.train import loop
from hpcai.train.options import parser
from hpcai.train.reporting import provenance

FIXED_OPTIONS = {
    "resume": "never",
    "checkpoint_dir": None,
    "metrics_file": None,
    "metrics_textfile": None,
    "metrics_port": None,
    "trace_file": None,
    "plot": False,
    "sample_bytes": 0,
}
"""Options of the new run, whatever the card says. They do not affect the parameters."""

KEEP_ALL = 2**31
"""A value of --keep-checkpoints so large that no checkpoint is deleted."""


class Reproduced(NamedTuple):
    """The result of `reproduce`.

    Attributes:
        version: the version that was trained again.
        wanted: the SHA-256 of the registered parameters.
        found: the SHA-256 of the new parameters.
        differences: descriptions of what else differs between the runs.
    """

    version: Version
    wanted: str
    found: str
    differences: list[str]

    @property
    def trained_by(self) -> str:
        """The version of hpcai that trained, if it is another one.

        This is not a field, since programs unpack four fields.
        """
        prefix = f"hpcai {__version__} (was "
        for difference in self.differences:
            if difference.startswith(prefix):
                return difference.removeprefix(prefix).removesuffix(")")
        return ""


def reproduce(
    registry: Registry,
    wanted: str,
    comm: Communicator,
    run_dir: str = "",
    others: Sequence[str] = (),
) -> Reproduced:
    """Train a version again from its card, on the ranks of `comm`, and compare the parameters.

    Collective.

    Args:
        registry: the registry.
        wanted: NAME/NUMBER, NAME@STAGE, or NAME for the newest version.
        comm: the ranks that train.
        run_dir: the folder of the new run; "": runs/NAME-NUMBER-again.
        others: options that override the card's, as NAME=VALUE.
    Raises: UsageError if the card lacks the options, or needs another number of ranks; and any
        error of training.
    Cost: the training, up to the version's step; with cosine, wsd or pruning the whole run.
    """
    version, source = verified(registry, wanted, comm=comm)
    card = comm.on_root(lambda: registry.card(version))
    values = comm.on_root(lambda: _options(card, version, comm.size, _parse_overrides(others)))
    if not values.get("encoding"):  # a run that was resumed or migrated has it without the option
        values["encoding"] = (source.meta.get("encoding") or {}).get("text_encoding")
    values["run_dir"] = run_dir or f"runs/{version.name}-{version.number}-again"
    options = comm.on_root(lambda: parser.from_values(values))
    loop.fit(options, comm)

    def compare() -> Reproduced:
        path = Path(values["run_dir"]) / "checkpoints" / naming.name_of(version.step)
        new_checkpoint = finding.newest(str(path))
        differences = _differences(card, new_checkpoint.record, _parse_overrides(others))
        return Reproduced(version, _digest(source), _digest(new_checkpoint), differences)

    return WorkGroup(comm).on_root(compare, READING)


def _parse_overrides(assignments: Sequence[str]) -> dict[str, str]:
    """Return NAME=VALUE words as a dict, with underscores in the names and no leading dashes.

    Raises: UsageError for a word without "=".
    """
    invalid = next((word for word in assignments if "=" not in word), None)
    if invalid:
        raise UsageError(f"options are given as NAME=VALUE, as in seed=1; got {invalid[:99]!r}")
    overrides = {}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        overrides[name.strip("-").replace("-", "_")] = value
    return overrides


def _options(
    card: Mapping[str, Any], version: Version, ranks: int, overrides: Mapping[str, str]
) -> dict[str, Any]:
    """Return the options of a run that reaches the version's step with the same schedules."""
    recorded = card["options"]
    if recorded is None:
        raise UsageError(
            f"{version} does not say with which options it was trained: it was derived from "
            "another model, or its checkpoint does not record them"
        )
    if recorded.get("private"):
        raise UsageError(
            f"{version} was trained with --private, so it cannot be reproduced: its noise was "
            "never stored"
        )
    if card["ranks"] != ranks and recorded["compress"] != "reproducible":
        raise UsageError(
            f"{version} was trained on {counted(card['ranks'], 'rank')}, and sums in another "
            f"order give other last bits: start this with mpirun -n {card['ranks']}; only runs "
            "with --compress reproducible give the same on any number"
        )
    options = {**recorded, **FIXED_OPTIONS, **overrides}
    if "run_dir" in overrides:
        raise UsageError("the folder of the new run is given as --run-dir")
    for name in ("steps", "epochs"):
        if name in overrides and options["lr_schedule"] != "cosine":
            raise UsageError(
                f"{name} cannot differ: the new run is compared with {version} at step "
                f"{version.step:,}; leave {name} out"
            )
    depends_on_length = options["lr_schedule"] in ("cosine", "wsd") or options.get("prune")
    if depends_on_length:
        return options | {"checkpoint_steps": version.step, "keep_checkpoints": KEEP_ALL}
    return options | {"steps": version.step, "epochs": None}


def _digest(source: CheckpointReader) -> str:
    """Return the SHA-256 of a checkpoint's parameters, one array after another."""
    hasher = hashlib.sha256()
    for array in weights.arrays_of(source).values():
        hasher.update(array.reshape(-1).view(np.uint8).data)
    return hasher.hexdigest()


def _differences(
    card: Mapping[str, Any], record: RunMetadata, overrides: Mapping[str, str]
) -> list[str]:
    """Describe how two runs differ, apart from their parameters."""
    differences = []
    for name, value in overrides.items():
        recorded = json.dumps(card["options"].get(name))
        differences.append(f"{flag(name)} {value} (was {recorded})")
    if card["data"] and record.data:
        change = describe_change(card["data"], record.data)
        if change:
            differences.append(f"the data: {change}")
    for parent in card["parents"]:
        same_role = [other for other in record.parents if other["relation"] == parent["relation"]]
        if same_role and same_role[0]["digest"] != parent["digest"]:
            differences.append(f"the checkpoint {parent['path']}, from which it began")
    return differences + _environment_differences(card, record)


def _environment_differences(card: Mapping[str, Any], record: RunMetadata) -> list[str]:
    """Describe how the packages, the hardware and the code differ from those on the card."""
    differences = []
    current = provenance.surroundings()
    old_machine = card["machine"] or {}
    old_versions = {**(card["versions"] or {}), "vector instructions": old_machine.get("lanes")}
    new_versions = {**current["versions"], "vector instructions": current["machine"]["lanes"]}
    for name in old_versions:
        if old_versions[name] != new_versions.get(name):
            differences.append(
                f"{name} {new_versions.get(name, 'none')} (was {old_versions[name]})"
            )

    gpu_before = old_machine.get("gpu", "none")
    gpu_now = (record.provenance["machine"] or {}).get("gpu", "none")
    if gpu_before != gpu_now:
        differences.append(f"the GPU: {gpu_now} (was {gpu_before})")

    if card["code"] and current["code"] != card["code"]:
        commit_before = card["code"]["commit"]
        commit_now = current["code"]["commit"] if current["code"] else "no commit"
        if commit_now != commit_before:
            differences.append(f"the code: {commit_now} (was {commit_before})")
        else:
            differences.append("the code: other changes that are not committed")
    return differences


def require_same(reproduced: Reproduced) -> str:
    """Return a line that confirms equal parameters.

    Raises: CheckpointError, which lists the differences, if they are unequal.
    """
    if reproduced.wanted == reproduced.found:
        return (
            f"{reproduced.version} is reproduced: its parameters are the same, SHA-256 "
            f"{reproduced.found}"
        )
    if reproduced.differences:
        why = f"what differs: {', '.join(reproduced.differences)}"
    else:
        why = "options, data, code and versions are the same"
    if reproduced.trained_by:
        why += (
            ". It was trained by another version of hpcai, which may round sums differently: "
            f"expected {reproduced.trained_by}, got {__version__}; reproduce it with hpcai "
            f"{reproduced.trained_by}"
        )
    raise CheckpointError(f"{reproduced.version} is not reproduced: its parameters differ; {why}")
