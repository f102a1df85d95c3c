"""Roles in a registry: each role against each action, forged entries, and damage to the audit log."""

import json
import random
import shutil

import pytest

from hpcai.errors import AccessDenied, CheckpointError, UsageError
from hpcai.tools.registry import changes, history, policy, verifying
from hpcai.tools.registry.cli import main
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.signing import keys
from tests.support.registry.bundle import pair
from tests.support.registry.policy import MAY, as_user, entries, write_policy
from tests.support.registry.policy import original as original
from tests.support.registry.policy import site as site

pytest.importorskip("cryptography")


COMMANDS = [
    ("read", "list"),
    ("read", "show ash/1"),
    ("read", "path ash/1"),
    ("register", "register ash run"),
    ("attest", "attest ash/1 export policy.json"),
    ("promote", "promote ash/1 candidate"),
    ("rollback", "rollback ash"),
    ("gc", "gc --keep 0"),
    ("audit", "audit verify"),
    ("require", "require staging"),
    ("policy", "policy policy.json"),
    ("policy", "policy"),
]


def test_no_action_is_left_out():
    assert (
        set(MAY["admin"].split())
        == set(policy.ACTIONS)
        == {action for action, _ in COMMANDS} | {"predict", "serve", "metrics"}
    )


@pytest.mark.parametrize("user", MAY)
def test_each_role_with_each_command(user, site, capsys):
    for action, command in COMMANDS:
        shutil.copytree("models", folder := site / command.replace("/", " ").replace(".", " "))
        before = len(entries(folder))
        allowed = action in MAY[user].split()
        code = main(
            [
                "--folder",
                str(folder),
                *command.split(),
                *["--identity", f"{user}.token"] * bool(user),
            ]
        )
        out, err = capsys.readouterr()
        assert (code, bool(out), err.count("\n")) == (
            (0, True, 0) if allowed else (77, False, 1)
        ), (command, err)
        decision, *later = entries(folder)[before:]
        assert (decision["action"], decision["asked"], decision["allowed"]) == (
            "access",
            action,
            allowed,
        )
        assert decision.get("user", "") == (user if user != "stranger" else "")
        assert allowed or (
            not later and Registry(folder).state.models == Registry("models").state.models
        )
        verifying.verify(Registry(folder))


@pytest.mark.parametrize("user", ["idle", "stranger", ""])
def test_functions_are_denied_like_commands(user, site):
    with pytest.raises(AccessDenied):
        verifying.verified(as_user(user), "ash/1")
    with pytest.raises(AccessDenied):
        as_user(user).commit(lambda state: {"action": "require", "stage": "staging", "gates": []})
    assert [(entry["asked"], entry["allowed"]) for entry in entries(site / "models")[-2:]] == [
        ("read", False),
        ("require", False),
    ]
    assert str(verifying.verified(as_user("viewer"), "ash/1")[0]) == "ash/1"


@pytest.mark.smoke
def test_a_key_in_pem_and_the_variable_name_a_user_too(site, monkeypatch):
    private, public = pair(site)
    changes.set_policy(
        as_user("admin"),
        write_policy(site, ada={"roles": ["trainer", "publisher"], "keys": [str(public)]}),
    )
    monkeypatch.setenv("HPCAI_IDENTITY", str(private))
    changes.promote(
        Registry("models"), str(changes.register(Registry("models"), "ash", "run")), "production"
    )
    assert {entry["user"] for entry in entries(site / "models")[-4:]} == {"ada"}


def test_a_role_that_is_withdrawn_during_a_change_stops_it(site, monkeypatch):
    copy = changes.copying.copy

    def withdrawing(*arguments):
        changes.set_policy(
            as_user("admin"),
            write_policy(site, trainer={"roles": ["viewer"], "keys": ["trainer.pub"]}),
        )
        return copy(*arguments)

    monkeypatch.setattr(changes.copying, "copy", withdrawing)
    with pytest.raises(
        AccessDenied,
        match="trainer may not register: expected the role trainer or admin, got viewer",
    ):
        changes.register(as_user("trainer"), "ash", "run")
    assert (
        len(list((site / "models" / "versions").iterdir()))
        == len(Registry("models").state.models["ash"].versions)
        == 2
    )


def test_the_printed_policy_can_be_set_again_and_holds_no_secret(site, capsys):
    assert main(["--folder", "models", "--identity", "admin.token", "policy"]) == 0
    (site / "again.json").write_text(printed := capsys.readouterr().out)
    assert policy.read("again.json").users == policy.read("policy.json").users
    assert (site / "admin.token").read_text().strip() not in printed + json.dumps(
        entries(site / "models")
    )
    assert (site / "admin.token").stat().st_mode & 0o777 == 0o600


def test_only_one_of_its_admins_sets_the_first_policy(site):
    with pytest.raises(AccessDenied):
        changes.set_policy(Registry("new", "viewer.token"), "policy.json")
    with pytest.raises(UsageError, match="nobody could change it again"):
        changes.set_policy(
            Registry("new", "admin.token"),
            write_policy(site, admin={"roles": ["admin"], "keys": []}),
        )
    assert Registry("new").state.policy is None


def test_without_a_policy_the_history_has_no_users_and_no_reads(site):
    changes.require(Registry("new", "absent.token"), "staging", [])
    assert main(["--folder", "new", "list"]) == 0
    assert [sorted(entry) for entry in entries(site / "new")] == [
        ["action", "by", "format", "gates", "number", "previous", "stage", "time"]
    ]


@pytest.mark.parametrize(
    "text, message",
    [
        ("", "Expecting value"),
        ("[" * 100_000, "recursion"),
        ('{"user": {}}', 'expected {"users"'),
        ('{"users": {"a": {"roles": ["admin"]}}}', 'expected "roles" and "keys" of a'),
        ('{"users": {"a": {"roles": "admin", "keys": []}}}', "lists of texts"),
        ('{"users": {"a": {"roles": ["admn"], "keys": []}}}', "no role 'admn'.*admin"),
        ('{"users": {"": {"roles": [], "keys": []}}}', "a user's name"),
        ('{"users": {"a": {}, "a": {}}}', "'a' twice"),
        ('{"users": {"a": {"roles": [], "keys": ["admin.token"]}}}', "not a public key"),
        ('{"users": {"a": {"roles": [], "keys": ["hpcai_' + "0" * 64 + '"]}}}', "got a token"),
        ('{"users": {"a": {"roles": [], "keys": ["' + "A" * 124 + '"]}}}', "cannot be used"),
        (
            '{"users": {"a": {"roles": [], "keys": ["idle.pub"]}, "b": {"roles": [], "keys": '
            '["idle.pub"]}}}',
            "the same key",
        ),
    ],
    ids=lambda value: value[:20],
)
def test_a_bad_policy_is_refused(text, message, site):
    (site / "bad.json").write_text(text)
    with pytest.raises(UsageError, match=message):
        policy.read("bad.json")


ROLLBACK = {"action": "rollback", "name": "ash", "version": 1}


@pytest.mark.parametrize(
    "fields, signer",
    [
        (ROLLBACK, ""),
        (ROLLBACK | {"user": "admin"}, ""),
        (ROLLBACK | {"user": "admin"}, "viewer"),
        (ROLLBACK | {"user": "viewer"}, "viewer"),
        ({"action": "policy", "user": "viewer", "users": {}}, "viewer"),
        ({"action": "access", "asked": "promote", "allowed": True}, ""),
        ({"action": "access", "asked": "promote", "allowed": True, "user": "viewer"}, "viewer"),
        ({"action": "access", "asked": "promote", "allowed": True, "user": "admin"}, "viewer"),
    ],
)
def test_no_reader_believes_an_entry_that_was_written_past_the_policy(fields, signer, site):
    (registry := Registry("models")).read()
    if signer:
        message = policy.signed_bytes(history.linked(registry.last, fields))
        fields = fields | {"signature": keys.Credential(f"{signer}.token").sign(message)}
    history.append(site / "models", registry.last, fields)
    with pytest.raises(CheckpointError, match="forged or damaged"):
        Registry("models").read()


def test_a_signed_entry_cannot_be_repeated(site):
    changes.require(registry := as_user("admin"), "staging", [])
    history.append(
        site / "models",
        registry.last,
        {k: v for k, v in registry.last.fields.items() if k not in ("number", "previous")},
    )
    with pytest.raises(CheckpointError, match="forged or damaged"):
        Registry("models").read()


def damaged(raws, kind, rng):
    """Return the entries' bytes by number, after one edit, cut or reordering."""
    raws, (i, j) = list(raws), rng.sample(range(len(raws)), 2)
    if kind == "a bit is flipped":
        raws[i] = bytearray(raws[i])
        raws[i][rng.randrange(len(raws[i]))] ^= 1 << rng.randrange(8)
    elif kind == "a field is edited":
        fields = json.loads(raws[i])
        raws[i] = (
            json.dumps(fields | {rng.choice(["time", "by", "user"]): "somebody else"}).encode()
            + b"\n"
        )
    elif kind == "an entry is shortened":
        raws[i] = raws[i][: rng.randrange(len(raws[i]))]
    elif kind == "an entry is deleted":
        raws[i : i + 1] = rng.choice([[], [None]])
    elif kind == "the end is cut":
        del raws[max(i, 1) :]
    elif kind == "entries are swapped":
        raws[i], raws[j] = raws[j], raws[i]
    else:
        raws.insert(j, raws.pop(i))
    if (
        kind not in ("a bit is flipped", "an entry is shortened")
        and None not in raws
        and rng.random() < 0.5
    ):
        last = history.START  # the hash chain is mended too
        for at, raw in enumerate(raws):
            raws[at] = json.dumps(json.loads(raw) | history.linked(last, {})).encode() + b"\n"
            last = history.HistoryEntry(at + 1, history.hashlib.sha256(raws[at]).hexdigest(), {})
    return {number: raw for number, raw in enumerate(raws, 1) if raw is not None}


def test_1000_edits_cuts_and_reorderings_of_the_log_are_found(site):
    for user in ("viewer", "stranger", "trainer", "publisher"):
        main(["--folder", "models", "--identity", f"{user}.token", "rollback", "ash"])
    log = site / "models" / "log"
    head = verifying.head(Registry("models"))
    rng = random.Random(0)
    raws = [path.read_bytes() for path in sorted(log.iterdir())]
    kinds = [
        "a bit is flipped",
        "a field is edited",
        "an entry is shortened",
        "an entry is deleted",
        "the end is cut",
    ]
    present = whole = dict(enumerate(raws, 1))
    for trial in range(1001):
        wanted = (
            damaged(raws, [*kinds, "entries are swapped", "an entry is moved"][trial % 7], rng)
            if trial < 1000
            else whole
        )
        for number in present.keys() - wanted.keys():
            (log / history.file_name(number)).unlink()
        for number, raw in wanted.items():
            if present.get(number) != raw:
                (log / history.file_name(number)).write_bytes(raw)
        present = wanted
        if trial < 1000:
            with pytest.raises(
                (CheckpointError, UsageError),
                match="damaged|truncated|rewritten|newer version|has no history",
            ):
                verifying.verify(Registry("models"), head)
    assert verifying.verify(Registry("models"), head) == head


@pytest.mark.parametrize("command", [command for _, command in COMMANDS])
def test_each_command_refuses_a_log_with_a_gap_and_changes_nothing(command, site, capsys):
    before_gap = len(entries(site / "models"))
    for _ in range(3):
        as_user("admin").authorize("read")
    changes.require(as_user("admin"), "staging", [])
    for number in range(before_gap + 1, before_gap + 4):
        (site / "models" / "log" / history.file_name(number)).unlink()
    paths = set((site / "models").rglob("*"))
    assert (
        main(["--folder", "models", "--identity", "admin.token", *command.split()])
        == CheckpointError.exit_code
    )
    assert f"got no {history.file_name(before_gap + 1)}" in capsys.readouterr().err
    assert set((site / "models").rglob("*")) == paths


@pytest.mark.parametrize("command", [command for _, command in COMMANDS])
def test_each_command_works_in_a_copy_without_empty_folders(command, site):
    (site / "models" / "writing").rmdir()
    (site / "models" / "log").chmod(0o775)
    assert main(["--folder", "models", "--identity", "admin.token", *command.split()]) == 0
    assert (site / "models" / "writing").stat().st_mode & 0o777 == 0o775


def test_a_version_is_by_the_user_who_signed_its_entry(site, monkeypatch, capsys):
    monkeypatch.setenv("LOGNAME", "somebody")
    changes.register(as_user("trainer"), "ash", "run")

    def printed(command):
        assert main(["--folder", "models", "--identity", "viewer.token", *command.split()]) == 0
        return capsys.readouterr().out

    assert printed("list").splitlines()[-1].endswith("  trainer")
    assert " by trainer |" in printed("show ash/3")
    before_policy = entries(site / "models")[1]["by"]
    assert [version["by"] for version in json.loads(printed("list --json"))] == [
        before_policy,
        before_policy,
        "trainer",
    ]
