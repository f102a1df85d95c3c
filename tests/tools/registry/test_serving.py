"""A server that follows a stage, under load, while versions are promoted and rolled back."""

import json
import os
import threading
import time

import pytest

from hpcai.tools.registry import changes, verifying
from hpcai.tools.registry.folder import Registry
from tests.support.command import needs_mpirun, wait_for
from tests.support.registry.bundle import pair
from tests.support.registry.checkpoints import checkpoint
from tests.support.registry.serving import ROW
from tests.support.serve.served import serving

pytest.importorskip("fastapi")
pytestmark = needs_mpirun
REQUESTS = 10 * int(os.environ.get("HPCAI_TORTURE", 50))
CLIENTS = 4


def clients(server, total):
    """Threads that ask until so many answers came, and the status and version of each."""
    answers = []

    def ask():
        with server.connection() as connection:
            while len(answers) < total:
                connection.request(
                    "POST",
                    "/v2/models/ash/infer",
                    json.dumps(ROW),
                    {"Content-Type": "application/json"},
                )
                answer = connection.getresponse()
                answers.append((answer.status, json.loads(answer.read()).get("model_version")))

    return [threading.Thread(target=ask) for _ in range(CLIENTS)], answers


def test_promotions_and_rollbacks_fail_no_request(tmp_path):
    private, public = pair(tmp_path)
    registry = Registry(tmp_path / "models")
    for seed in (0, 1):
        changes.register(registry, "ash", checkpoint(tmp_path / f"run{seed}", seed), private)
    changes.attest(registry, "ash/1", "evaluation", public)
    changes.attest(registry, "ash/2", "evaluation", public)
    changes.promote(registry, "ash/1", "production")
    options = ("--model", "ash@production", "--public-key", public, "--audit", tmp_path / "audit")
    with serving(
        tmp_path,
        2,
        *options,
        checkpoint=f"--registry={registry.name}",
        program=("-m", "hpcai.serve"),
    ) as server:
        threads, answers = clients(server, REQUESTS)
        for thread in threads:
            thread.start()
        taken = []
        while any(thread.is_alive() for thread in threads) or len(taken) < 2:
            for change, version in (
                (lambda: changes.promote(registry, "ash/2", "production"), "2"),
                (lambda: changes.rollback(registry, "ash"), "1"),
            ):
                change()
                began = time.monotonic()
                wait_for(
                    lambda version=version: (
                        json.loads(server.ask("POST", "/v2/models/ash/infer", **ROW)[2])[
                            "model_version"
                        ]
                        == version
                    )
                )
                taken.append(time.monotonic() - began)
        print(
            f"{len(answers):,} requests, {len(taken)} changes, the slowest after {max(taken):.2f} s"
        )
        assert {status for status, _ in answers} == {200}
        assert {version for _, version in answers} == {"1", "2"}
        (tmp_path / "models/versions" / registry.find("ash/2").folder / "model/more").write_text("")
        changes.promote(registry, "ash/2", "production")
        wait_for(lambda: "is not taken" in server.log.read_text())
        assert "more was added" in server.log.read_text()
        assert server.ask("POST", "/v2/models/ash/infer", **ROW)[0] == 200
    served = [json.loads(path.read_text()) for path in sorted((tmp_path / "audit/log").iterdir())]
    assert [entry["version"] for entry in served] == [
        "ash/1",
        *["ash/2", "ash/1"] * (len(taken) // 2),
        "ash/2",
    ]
    assert [bool(entry["refused"]) for entry in served] == [False] * (len(served) - 1) + [True]
    verifying.verify(Registry(tmp_path / "audit"))
