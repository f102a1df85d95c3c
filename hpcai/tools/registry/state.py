"""The state of a registry, computed from its history: models, versions and their stages.

`apply` changes the state by an entry, and a function in changes.py builds each kind of entry. That
function rejects impossible changes, so every entry of the history can be applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from hpcai.common.text import counted, did_you_mean
from hpcai.errors import UsageError
from hpcai.tools.registry.policy import Policy

STAGES = ("candidate", "staging", "production", "archived")
EXCLUSIVE_STAGES = ("staging", "production")
"""Stages that only one version of a model holds at a time.

Promoting a version archives the previous holder.
"""

GATES = ("evaluation", "signature", "export")
"""The checks that a version can pass.

It was evaluated on test data, a key signed it, or an export gives the same answers.
"""

REQUIRED = {"staging": ("evaluation",), "production": ("evaluation", "signature")}
"""The gates that each stage requires until `require` changes them."""


@dataclass
class Version:
    """A version of a model.

    Attributes:
        name: of the model.
        number: of the version, from 1.
        folder: the name of the folder with its files.
        digest: the SHA-256 of its pieces.json.
        files: the size and the SHA-256 of each file by name.
        step: of its checkpoint.
        figures: its evaluation metrics.
        signed: the fingerprint of the signing key.
        passed: the gates that it has passed.
        by: who registered it: under a policy the user who signed the entry, else LOGIN@HOST as the
            writer stated it.
        time: when it was registered.
        entry: the number of the history entry that registered it.
        stage: one of STAGES.
        removed: whether `collect` has deleted its files.
    """

    name: str
    number: int
    folder: str
    digest: str
    files: dict[str, list[Any]]
    step: int
    figures: dict[str, Any]
    signed: str
    passed: list[str]
    by: str
    time: str
    entry: int
    stage: str = "candidate"
    removed: bool = False

    def __str__(self) -> str:
        return f"{self.name}/{self.number}"


@dataclass
class RegisteredModel:
    """A model in the registry.

    Attributes:
        versions: oldest first.
        before: the numbers of its former production versions.
    """

    versions: list[Version] = field(default_factory=list)
    before: list[int] = field(default_factory=list)

    def at(self, stage: str) -> Version | None:
        """Return the newest version in a stage; None if there is none."""
        for version in reversed(self.versions):
            if version.stage == stage and not version.removed:
                return version
        return None

    @property
    def fallback(self) -> Version | None:
        """The version to which a rollback returns; None if there is none."""
        for number in reversed(self.before):
            version = self.versions[number - 1]
            if not version.removed and version.stage != "production":
                return version
        return None


@dataclass
class State:
    """The state of a registry after some entries of its history.

    Attributes:
        models: by name.
        required: the gates that each stage requires.
        given_up: the folders that `collect` has released for deletion.
        policy: None if there is none.
    """

    models: dict[str, RegisteredModel] = field(default_factory=dict)
    required: dict[str, Sequence[str]] = field(default_factory=lambda: dict(REQUIRED))
    given_up: set[str] = field(default_factory=set)
    policy: Policy | None = None

    def live(self) -> Iterable[Version]:
        """Return the versions that have files."""
        return (
            version
            for model in self.models.values()
            for version in model.versions
            if not version.removed
        )

    def find(self, wanted: str) -> Version:
        """Return the version for NAME/NUMBER, NAME@STAGE, or NAME (the newest).

        Raises: UsageError.
        """
        if "/" in wanted:
            name, _, number = wanted.partition("/")
            return self._find_number(name, number)
        if "@" in wanted:
            name, _, stage = wanted.partition("@")
            return self._find_stage(name, stage)
        versions = self.model(wanted).versions
        return next((version for version in versions[::-1] if not version.removed), versions[-1])

    def _find_number(self, name: str, number: str) -> Version:
        """Return a model's version by its number, given as text. Raises: UsageError."""
        model = self.model(name)
        is_integer = number.isdecimal() and len(number) <= 15
        if not is_integer or not 1 <= int(number) <= len(model.versions):
            raise UsageError(
                f"{name} has no version {number[:99]!r}; versions are {_version_list(model)}"
            )
        return model.versions[int(number) - 1]

    def _find_stage(self, name: str, stage: str) -> Version:
        """Return a model's version in a stage. Raises: UsageError if there is none."""
        model = self.model(name)
        if stage not in STAGES:
            raise UsageError(
                f"{name}@{stage}: there is no stage {stage!r}{did_you_mean(stage, STAGES)}; stages "
                f"are {', '.join(STAGES)}"
            )
        version = model.at(stage)
        if version is None:
            raise UsageError(
                f"{name} has no version in {stage}; versions are {_version_list(model)}"
            )
        return version

    def model(self, name: str) -> RegisteredModel:
        """Return the model of that name. Raises: UsageError."""
        if name not in self.models:
            names = ", ".join(sorted(self.models)[:9])
            hint = f"there are {names}" if self.models else "the registry is empty"
            raise UsageError(f"there is no model {name!r}{did_you_mean(name, self.models)}; {hint}")
        return self.models[name]


def _version_list(model: RegisteredModel) -> str:
    """Return a model's last five versions with their stages, for a message."""
    items = []
    if len(model.versions) > 5:
        items.append(counted(len(model.versions) - 5, "earlier version"))
    for version in model.versions[-5:]:
        status = "removed" if version.removed else version.stage
        items.append(f"{version.number} ({status})")
    return ", ".join(items)


def apply(state: State, number: int, fields: dict[str, Any]) -> None:
    """Apply an entry to the state.

    Raises: LookupError, TypeError or ValueError for an entry that hpcai did not write.
    """
    match fields["action"]:
        case "register":
            _register(state, number, fields)
        case "promote":
            _promote(state.models[fields["name"]], fields["version"], fields["stage"])
        case "rollback":
            _rollback(state.models[fields["name"]], fields["version"])
        case "pass":
            version = state.models[fields["name"]].versions[fields["version"] - 1]
            version.passed = [*version.passed, fields["gate"]]
        case "require":
            state.required[fields["stage"]] = tuple(fields["gates"])
        case "collect":
            state.given_up |= set(fields["folders"])
            for name, version_number in fields["versions"]:
                state.models[name].versions[version_number - 1].removed = True
        case "policy":
            state.policy = Policy(fields["users"])
        case "serve" | "access" | "requests":
            pass  # only a record
        case _:
            raise ValueError


def _register(state: State, number: int, fields: dict[str, Any]) -> None:
    """Apply a history entry that registers a version. Raises: ValueError if it does not fit."""
    model = state.models.setdefault(fields["name"], RegisteredModel())
    if fields["version"] != len(model.versions) + 1 or fields["folder"] in state.given_up:
        raise ValueError
    version_fields = {
        key: fields[key]
        for key in ("name", "folder", "digest", "files", "step", "figures", "signed", "by", "time")
    }
    if state.policy is not None:
        version_fields["by"] = fields["user"]
    model.versions.append(
        Version(
            number=fields["version"], passed=list(fields["passed"]), entry=number, **version_fields
        )
    )


def _promote(model: RegisteredModel, number: int, stage: str) -> None:
    """Apply a history entry that moves a version to a stage.

    The previous holder of an exclusive stage is archived. A version that leaves production is
    remembered in `model.before`, for a rollback.
    """
    version = model.versions[number - 1]
    holder = model.at(stage) if stage in EXCLUSIVE_STAGES else None
    for leaving in (version, holder):
        if leaving is None:
            continue
        if leaving.stage == "production":
            model.before.append(leaving.number)
        leaving.stage = "archived"
    version.stage = stage


def _rollback(model: RegisteredModel, number: int) -> None:
    """Apply a history entry that archives the production version and restores an earlier one."""
    current = model.at("production")
    if current is not None:
        current.stage = "archived"
    # Forget the former production versions down to, and including, the one that returns.
    while model.before.pop() != number:
        pass
    model.versions[number - 1].stage = "production"
