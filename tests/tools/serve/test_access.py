"""Roles at the server: each role against each kind of request, and the record of the decisions."""

import contextlib
import errno
import json
from collections import Counter
from types import SimpleNamespace

import pytest

from hpcai.comm.launch import identity
from hpcai.errors import AccessDenied, UsageError
from hpcai.tools.registry import changes, history, verifying
from hpcai.tools.registry import folder as registry_folder
from hpcai.tools.registry.folder import Registry
from hpcai.tools.serve import access
from hpcai.tools.serve.errors import HttpError
from hpcai.tools.serve.settings import Settings, read
from tests.support.command import needs_mpirun, wait_for
from tests.support.registry.policy import MAY, as_user, entries, write_policy
from tests.support.registry.policy import original as original
from tests.support.registry.policy import site as site
from tests.support.registry.serving import ROW
from tests.support.serve.access import decisions, token
from tests.support.serve.served import ask_to_end, ended, serving

REQUESTS = [
    ("read", "GET", "/v1/models"),
    ("read", "HEAD", "/v2/models/ash"),
    ("predict", "POST", "/v2/models/ash/infer"),
    ("metrics", "GET", "/metrics"),
    ("metrics", "GET", "/%6Detrics?x"),
]


def status(clients, text, path="/v1/models"):
    try:
        clients.check(text.encode(), "GET", path)
    except HttpError as error:
        return error.status
    return 200


def no_space(path, content):
    raise OSError(errno.ENOSPC, "No space left on device")


@needs_mpirun
def test_each_role_with_each_request_to_a_server_that_encrypts(site):
    options = (
        "--model",
        "ash@production",
        "--audit",
        "models",
        "--identity",
        "operator.token",
        "--encrypt",
    )
    variables = {"XDG_CONFIG_HOME": str(site), "HPCAI_RANKS_PER_NODE": "1"}
    expected = Counter()
    with serving(
        site,
        2,
        *options,
        checkpoint="--registry=models",
        program=("-m", "hpcai.serve"),
        **variables,
    ) as server:
        wait_for(server.is_ready)  # needs no token
        for user, actions in MAY.items():
            headers = {"Authorization": f"Bearer {token(site, user)}"} if user else {}
            known = user not in ("", "stranger")
            for action, method, path in REQUESTS:
                allowed = action in actions.split()
                got = server.ask(
                    method, path, json.dumps(ROW) if method == "POST" else None, headers
                )[0]
                assert got == (200 if allowed else 403 if known else 401), (user, path)
                expected[user * known, action, allowed] += 1
        ask_to_end(server)
        assert ended(server)[0] == 0
    assert decisions(site / "models") == expected
    verifying.verify(Registry("models"))


@pytest.mark.parametrize("user", MAY)
def test_each_role_as_a_server(user, site):
    settings = Settings(
        registry="models", model="ash", audit="audit", identity=user and f"{user}.token"
    )
    if allowed := "serve" in MAY[user].split():
        access.of_settings(settings).close()
    else:
        with pytest.raises(AccessDenied):
            access.of_settings(settings)
    assert [(entry["asked"], entry["allowed"]) for entry in entries(site / "models")[-1:]] == [
        ("serve", allowed)
    ]


@pytest.mark.parametrize("source", ["registry", "file"])
def test_a_server_follows_its_policy_and_denies_all_while_it_cannot_record(
    source, site, monkeypatch
):
    monkeypatch.setattr(access, "POLICY_S", 0.01)
    monkeypatch.setattr(access, "AUDIT_S", 0.02)
    where = (
        {"registry": "models", "identity": "operator.token"}
        if source == "registry"
        else {"policy": "policy.json"}
    )
    clients = access.of_settings(Settings(audit="audit", **where))
    viewer = token(site, "viewer")
    answers = Counter()

    def answers_with(code):
        wait_for(lambda: answers.update([got := status(clients, viewer)]) or got == code)

    try:
        answers_with(200)
        with monkeypatch.context() as full_disk:
            full_disk.setattr(history, "write", no_space)
            answers_with(503)
        answers_with(200)
        changes.set_policy(
            as_user("admin"), write_policy(site, viewer={"roles": [], "keys": ["viewer.pub"]})
        )
        answers_with(403)
    finally:
        clients.close()
    assert decisions(site / "audit") == {
        ("viewer", "read", True): answers[200],
        ("viewer", "read", False): answers[503] + answers[403],
    }


@pytest.fixture
def opened(monkeypatch):
    """Return a function that prepares a server without a port, and returns its mailbox and its
    check of requests.
    """
    from hpcai.tools.serve import server

    monkeypatch.setattr(access, "POLICY_S", 0.01)
    monkeypatch.setattr(registry_folder, "LISTING_S", 0.0)
    monkeypatch.setattr(
        server.listener, "Listener", lambda gate, *others: SimpleNamespace(check=gate.authorize)
    )
    with contextlib.ExitStack() as at_end:
        yield lambda **settings: server._open_http(Settings(stall_s=1e6, **settings), 1, at_end)


@pytest.mark.parametrize("policy_file", ["", "policy.json"])
@pytest.mark.parametrize(
    "operator",
    [{"roles": ["viewer"], "keys": ["operator.pub"]}, {"roles": ["operator"], "keys": []}],
)
def test_a_server_answers_only_while_it_has_its_role(policy_file, operator, site, opened):
    mailbox, clients = opened(
        registry="models", identity="operator.token", audit="audit", policy=policy_file
    )
    viewer = token(site, "viewer")
    assert (status(clients, viewer), mailbox.why_not_ready()) == (200, "")
    changes.set_policy(as_user("admin"), write_policy(site, operator=operator))
    wait_for(lambda: status(clients, viewer) == 503)
    assert "no longer admits it" in mailbox.access_problem()
    assert "denies all requests" in mailbox.why_not_ready()
    changes.set_policy(as_user("admin"), write_policy(site))
    wait_for(lambda: status(clients, viewer) == 200)
    assert not mailbox.why_not_ready()


def test_a_server_without_a_policy_stops_answering_at_the_first_policy(site, opened):
    changes.require(Registry("new"), "staging", [])
    mailbox, clients = opened(registry="new")
    assert status(clients, "") == 200
    changes.set_policy(Registry("new", "admin.token"), "policy.json")
    wait_for(lambda: status(clients, "") == 503)
    assert "restart the server with --identity and --audit" in mailbox.access_problem()


def test_a_server_without_a_policy_outlasts_an_unreadable_log(site):
    changes.require(registry := Registry("new"), "staging", [])
    (site / "new" / "log").rename("aside")
    (site / "new" / "log").touch()
    with pytest.raises(OSError, match="Not a directory"):
        registry.poll()
    access._require_no_policy(registry)


def test_a_server_stops_answering_at_a_gap_in_the_log(site, opened):
    mailbox, clients = opened(registry="models", identity="operator.token", audit="audit")
    (site / "models" / "log" / history.file_name(99)).touch()
    wait_for(lambda: status(clients, token(site, "viewer")) == 503)
    assert "expected all entries up to 000000000099.json" in mailbox.access_problem()


def test_a_public_key_is_no_token_and_a_lost_policy_admits_nobody(site, monkeypatch):
    monkeypatch.setattr(access, "POLICY_S", 0.01)
    clients = access.of_settings(Settings(policy="policy.json", audit="audit"))
    public = Registry("models").state.policy.users["admin"]["keys"][0]
    assert {
        status(clients, text)
        for text in (public, "", "admin", "é" * 9999, token(site, "admin") + "0")
    } == {401}
    (site / "policy.json").unlink()
    wait_for(lambda: status(clients, token(site, "admin")) == 503)
    clients.close()


def test_settings_that_would_weaken_a_policy_are_refused(site):
    assert access.of_settings(Settings(checkpoint="run")) is None
    with pytest.raises(UsageError, match="give --audit DIR"):
        access.of_settings(Settings(registry="models"))
    with pytest.raises(UsageError, match="--key-file or a policy"):
        access.of_settings(Settings(policy="policy.json", audit="audit", key_file="keys"))


@pytest.mark.parametrize("name", list(vars(Settings()))[1:])
def test_an_empty_value_switches_no_check_off(name):
    arguments = ["run", flag := f"--{name.replace('_', '-')}", ""]
    if name in ("registry", "model", "mesh", "quantize", "ssl_keyfile_password"):
        assert read(arguments) == Settings(checkpoint="run")
    else:
        with pytest.raises(UsageError, match=f"{flag}: expected .*, got ''"):
            read(arguments)


def test_a_server_that_encrypts_refuses_plain_http_to_other_hosts(monkeypatch):
    from hpcai.tools.serve import server

    monkeypatch.setattr(identity, "encrypts", lambda: True)
    with pytest.raises(UsageError, match="HTTP on --host 0.0.0.0 would send data unencrypted"):
        server._open_http(Settings(host="0.0.0.0"), 1, None)
