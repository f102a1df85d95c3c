"""The server as clients meet it: real ranks, real connections, an engine that computes next to
nothing.
"""

import gzip
import http.client
import json
import os
import random
import re
import signal
import socket
import threading
import time
import zlib
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from hpcai.comm import threads
from hpcai.errors import RanksLost, UsageError
from hpcai.tools.serve import settings
from tests.support.command import needs_mpirun, run, wait_for
from tests.support.serve.served import STANDIN, ask_to_end, ended, serving

http_server = pytest.importorskip("hpcai.tools.serve.server", exc_type=ImportError)
standin = pytest.importorskip("tests.tools.serve.standin", exc_type=ImportError)
CONTEXT = standin.CONTEXT
LOST = standin.LOST
expected = standin.expected
pytestmark = needs_mpirun
CLIENTS = int(os.environ.get("HPCAI_TORTURE", 50))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with serving(
        tmp_path_factory.mktemp("server"), 2, "--mesh", "tp=2", "--stall-s", 3, "--max-body-mib", 1
    ) as running:
        yield running
        ask_to_end(running)
        assert ended(running)[0] == 0


def test_a_text_comes_whole_and_in_pieces(server):
    status, answer = server.complete("hello", max_tokens=20, stop=None)
    assert status == 200
    assert answer["choices"] == [
        {"index": 0, "text": expected("hello", 1, 20), "logprobs": None, "finish_reason": "length"}
    ]
    assert answer["usage"] == {"prompt_tokens": 5, "completion_tokens": 20, "total_tokens": 25}


@pytest.mark.parametrize(
    "fields, param",
    [
        ({"model": "other"}, "model"),
        ({"prompt": 3}, "prompt"),
        ({"prompt": None}, "prompt"),
        ({"prompt": []}, "prompt"),
        ({"prompt": ""}, "prompt"),
        ({"prompt": [1, -1]}, "prompt"),
        ({"prompt": [1, 256]}, "prompt"),
        ({"prompt": [1, "a"]}, "prompt"),
        ({"prompt": [[]]}, "prompt"),
        ({"prompt": "x" * (CONTEXT + 1)}, "prompt"),
        ({"max_tokens": -1}, "max_tokens"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"max_tokens": CONTEXT}, "max_tokens"),
        ({"max_tokens": True}, "max_tokens"),
        ({"max_tokens": 1.5}, "max_tokens"),
        ({"temperature": float("nan")}, "temperature"),
        ({"temperature": -1}, "temperature"),
        ({"top_p": -0.1}, "top_p"),
        ({"n": 129}, "n"),
        ({"stop": [""]}, "stop"),
        ({"seed": 2**70}, "seed"),
        ({"echo": True}, "echo"),
        ({"best_of": 4}, "best_of"),
        ({"suffix": "end"}, "suffix"),
        ({"colour": "red"}, "colour"),
        ({"repetition_penalty": 1.2}, "repetition_penalty"),
        ({"stream_options": {"continuous_usage_stats": True}}, "stream_options"),
    ],
    ids=str,
)
def test_a_field_that_is_wrong_is_named(server, fields, param):
    status, answer = server.complete(**fields)
    assert status == (404 if "model" in fields else 400)
    assert answer["error"]["param"] == param
    assert "\n" not in answer["error"]["message"]


def test_unsupported_fields_with_neutral_values_are_accepted(server):
    """As clients of vLLM and others send them."""
    neutral = {
        "repetition_penalty": 1.0,
        "min_p": 0.0,
        "top_k": -1,
        "ignore_eos": False,
        "stop_token_ids": [],
        "logit_bias": None,
    }
    neutral |= {
        "use_beam_search": False,
        "skip_special_tokens": True,
        "response_format": {"type": "text"},
        "guided_json": None,
    }
    status, answer = server.complete("hello", max_tokens=20, **neutral)
    assert (status, answer["choices"][0]["text"]) == (200, expected("hello", 1, 20))


def test_a_compressed_body_is_read(server):
    raw = json.dumps({"model": "standin", "prompt": "hello", "seed": 1, "max_tokens": 5}).encode()
    packed = gzip.compress(raw)
    for encoding, body, status in (
        ("gzip", packed, 200),
        ("deflate", zlib.compress(raw), 200),
        ("identity", raw, 200),
        ("gzip", raw, 400),
        ("gzip", packed[:-9], 400),
        ("gzip", packed + packed, 400),
        ("gzip", gzip.compress(bytes(1 << 21)), 413),
        ("br", raw, 415),
    ):
        actual_status, headers, response = server.ask(
            "POST", "/v1/completions", body, {"Content-Encoding": encoding}
        )
        assert actual_status == status, response
        assert (headers["Accept-Encoding"] == "gzip, deflate") == (status == 415)


BODIES = {
    "no JSON": (b"{", {}, 400),
    "no text": (b"\xff\xfe", {}, 400),
    "nothing": (b"", {}, 400),
    "a list": (b"[]", {}, 400),
    "deep": (b"[" * 500_000, {}, 400),
    "long": (b" " * (1 << 26), {}, 413),
    "said to be long": (b"", {"Content-Length": str(1 << 30)}, 413),
}


@pytest.mark.parametrize("path", ["/v1/completions", "/v2/models/standin/infer"])
@pytest.mark.parametrize("body", BODIES)
def test_a_body_that_is_no_request_is_refused_by_one_line(server, path, body):
    raw, headers, status = BODIES[body]
    got, _, answer = server.ask("POST", path, raw, headers)
    error = json.loads(answer)["error"]
    text = error["message"] if path.startswith("/v1") else error
    assert got == status
    assert text
    assert "\n" not in text


@pytest.mark.parametrize(
    "method, path, status",
    [
        ("GET", "/v1/nothing", 404),
        ("GET", "/v1/completions", 405),
        ("GET", "/v1/models/other", 404),
        ("GET", "/v2/models/other", 404),
        ("GET", "/v2/models/standin/versions/7", 404),
        ("GET", "/v2/models/standin/versions/1/ready", 200),
        ("GET", "/v2/health/live", 200),
        ("GET", "/../../etc/passwd", 404),
        ("GET", "/", 200),
    ],
)
def test_a_path_has_its_status(server, method, path, status):
    assert server.ask(method, path)[0] == status


def test_a_path_names_its_methods(server):
    for path, allowed in (
        ("/v2/health/live", "GET, HEAD, OPTIONS"),
        ("/v1/completions", "POST, OPTIONS"),
    ):
        for method, status in (("DELETE", 405), ("OPTIONS", 204)):
            actual_status, headers, _ = server.ask(method, path)
            assert (actual_status, headers["Allow"]) == (status, allowed)
    got, head = (server.ask(method, "/v2/health/ready") for method in ("GET", "HEAD"))
    assert (got[0], json.loads(got[2])) == (200, {"ready": True})
    assert (head[0], head[1]["Content-Length"], head[2]) == (200, got[1]["Content-Length"], b"")
    assert json.loads(server.ask("GET", "/v2/health/live")[2]) == {"live": True}


def test_health_is_answered_while_a_long_request_is_read(server):
    """Also one with as many mistakes as it has elements."""
    responses = []
    body = json.dumps(
        {"model": "standin", "prompt": [0.5] * 200_000}
    ).encode()  # below --max-body-mib
    long = threading.Thread(
        target=lambda: responses.append(server.ask("POST", "/v1/completions", body)[0])
    )
    long.start()
    with server.connection(timeout=20) as connection:
        connection.request("GET", "/v2/health/live")
        assert connection.getresponse().status == 200
    long.join()
    assert responses == [400]


def test_a_chat_without_a_template_is_refused_with_a_hint_to_completions(server):
    status, _, body = server.ask(
        "POST", "/v1/chat/completions", model="standin", messages=[{"role": "user", "content": "a"}]
    )
    assert status == 400
    assert "/v1/completions, by which" in json.loads(body)["error"]["message"]


def test_invalid_http_closes_only_its_own_connection(server):
    for raw in (b"\0" * 100_000, b"GET / HTTP/9.9\r\n\r\n", b"GET /" + b"a" * 200_000):
        with socket.create_connection(urlsplit(server.url).netloc.split(":")) as peer:
            try:
                peer.sendall(raw)
                peer.shutdown(socket.SHUT_WR)
                while peer.recv(65536):
                    pass
            except OSError:  # the server may have hung up before or after any of these
                pass
    assert server.complete()[0] == 200


@pytest.mark.filterwarnings("ignore:deprecated")  # these are OpenAI's older answers
def test_openais_package_talks_to_it(server):
    openai = pytest.importorskip("openai")
    client = openai.OpenAI(base_url=f"{server.url}/v1", api_key="none", max_retries=0)
    assert (
        [model.id for model in client.models.list()]
        == [client.models.retrieve("standin").id]
        == ["standin"]
    )
    fields = {"model": "standin", "prompt": ["one", "two"], "seed": 5, "max_tokens": 12, "n": 2}
    texts = [
        expected(prompt, 5 + i, 12)
        for i, prompt in zip([0, 1, 0, 1], ["one", "one", "two", "two"], strict=True)
    ]
    answer = client.completions.create(**fields, logprobs=0)
    assert [choice.text for choice in answer.choices] == texts
    assert answer.choices[0].logprobs.tokens == [*texts[0]]
    assert answer.choices[0].logprobs.text_offset == [*range(12)]
    assert answer.usage.total_tokens == 6 + 48
    pieces = [
        *client.completions.create(**fields, stream=True, stream_options={"include_usage": True})
    ]
    assert pieces.pop().usage == answer.usage
    for i, text in enumerate(texts):
        own = [piece.choices[0] for piece in pieces if piece.choices[0].index == i]
        assert "".join(choice.text for choice in own) == text
        assert [choice.finish_reason for choice in own] == [None] * (len(own) - 1) + ["length"]
    for stream in (False, True):
        with pytest.raises(openai.BadRequestError, match="no zeros"):  # of the engine itself
            [*client.completions.create(model="standin", prompt=[0], stream=stream)]


def test_a_stop_sequence_ends_one_text_of_several(server):
    whole = expected("stop", 9, 200)
    stop = whole[60:63]
    _, answer = server.complete("stop", seed=9, max_tokens=200, stop=[stop, "none"])
    choice = answer["choices"][0]
    assert (choice["text"], choice["finish_reason"]) == (whole[: whole.index(stop)], "stop")
    wait_for(lambda: server.metric("hpcai_cache_pages_used") == 0)


def hang_up_at_random(server, seed, wrong):
    """A client that leaves at a random instant, or stays and checks the answer."""
    rng = random.Random(seed)
    most = rng.randrange(1, 400)
    stream = rng.random() < 0.5
    body = {
        "model": "standin",
        "prompt": f"client {seed}",
        "seed": seed,
        "max_tokens": most,
        "stream": stream,
    }
    with server.connection() as connection:
        connection.request("POST", "/v1/completions", json.dumps(body))
        if rng.random() < 0.75:
            time.sleep(rng.random() * 0.3)
            return
        answer = connection.getresponse()
        raw = answer.read().decode()
    if answer.status == 429:
        return
    events = (
        [json.loads(line[6:]) for line in raw.splitlines() if line.startswith("data: {")]
        if stream
        else [json.loads(raw)]
    )
    text = "".join(event["choices"][0]["text"] for event in events)
    if text != expected(f"client {seed}", seed, most):
        wrong.append((seed, answer.status, raw[:500]))


def test_clients_that_hang_up_leave_nothing_behind_and_harm_nobody(server):
    wrong = []
    for first in range(0, CLIENTS, 25):
        clients = [
            threading.Thread(target=hang_up_at_random, args=(server, first + i, wrong))
            for i in range(25)
        ]
        for thread in clients:
            thread.start()
        for thread in clients:
            thread.join()
    assert not wrong
    wait_for(
        lambda: server.metric("hpcai_open_requests") == server.metric("hpcai_cache_pages_used") == 0
    )


def test_a_frozen_rank_makes_it_unready_and_not_dead(server):
    frozen = server.ranks()[1]
    for _ in range(2):
        wait_for(server.is_ready)
        os.kill(frozen, signal.SIGSTOP)
        try:
            wait_for(lambda: not server.is_ready())
            assert server.ask("GET", "/v2/health/live")[0] == 200
            status, headers, _ = server.ask(
                "POST", "/v1/completions", model="standin", prompt="hello"
            )
            assert (status, headers["Retry-After"]) == (503, "1")
        finally:
            os.kill(frozen, signal.SIGCONT)
    wait_for(server.is_ready)
    assert server.complete(max_tokens=5)[1]["choices"][0]["text"] == expected("hello", 1, 5)


def test_overload_is_refused_at_once_and_slow_requests_time_out(tmp_path):
    with serving(tmp_path, 1, "--max-requests", 2, "--answer-s", 4) as server:
        assert server.complete("a", n=3)[0] == 400  # which never fit
        responses = []
        clients = [
            threading.Thread(target=lambda: responses.append(server.complete(max_tokens=4000)))
            for _ in range(2)
        ]
        for thread in clients:
            thread.start()
        wait_for(lambda: server.metric("hpcai_open_requests") == 2)
        status, headers, _ = server.ask("POST", "/v1/completions", model="standin", prompt="hello")
        assert (status, headers["Retry-After"]) == (429, "1")
        for thread in clients:
            thread.join()
        assert [status for status, _ in responses] == [504, 504]
        wait_for(lambda: server.metric("hpcai_cache_pages_used") == 0)


def test_after_a_signal_open_requests_finish_and_new_ones_are_refused(tmp_path):
    with serving(tmp_path, 2, "--grace-s", 300) as server:
        responses = []
        in_flight = threading.Thread(
            target=lambda: responses.append(server.complete(max_tokens=2000))
        )
        in_flight.start()
        wait_for(lambda: server.metric("hpcai_open_requests") == 1)
        ask_to_end(server)
        wait_for(lambda: not server.is_ready())
        assert server.complete()[0] == 503
        in_flight.join()
        assert responses[0][1]["choices"][0]["text"] == expected("hello", 1, 2000)
        assert ended(server)[0] == 0


def broken_off(server, strike):
    """What a client hears whose answer is under way when something strikes: a status, or that the
    connection ended.
    """
    responses = []

    def ask():
        try:
            responses.append(server.complete(max_tokens=4000)[0])
        except (ConnectionError, http.client.HTTPException):
            responses.append("closed")

    in_flight = threading.Thread(target=ask)
    in_flight.start()
    wait_for(lambda: server.metric("hpcai_open_requests") == 1)
    strike()
    in_flight.join(60)
    return responses


@pytest.mark.promise
def test_a_killed_rank_ends_the_job_and_open_requests(tmp_path):
    """The launcher may end rank 0 before it can say why."""
    with serving(tmp_path, 2, "--mesh", "tp=2") as server:
        assert broken_off(server, lambda: os.kill(server.ranks()[1], signal.SIGKILL))[0] in (
            503,
            "closed",
        )
        assert ended(server)[0] != 0


def test_a_lost_rank_fails_open_requests_and_the_exit_code_requests_a_restart(tmp_path):
    with serving(tmp_path, 2, "--mesh", "tp=2") as server:
        assert broken_off(server, lambda: server.complete(LOST)) == [503]
        assert ended(server)[0] == RanksLost.exit_code


def test_a_newer_checkpoint_is_taken_in_without_a_failure(tmp_path):
    folder = tmp_path / "run"
    folder.mkdir()
    (folder / "1").write_text("1")
    with serving(tmp_path, 2, checkpoint=folder) as server:
        stop = threading.Event()
        responses = []

        def client():
            while not stop.is_set():
                responses.append(server.complete(max_tokens=100)[0])

        clients = [threading.Thread(target=client) for _ in range(4)]
        for thread in clients:
            thread.start()
        for name, text, version in (
            ("2", "2", "2"),
            ("3", "broken", "2"),
            ("4", "longer", "2"),
            ("5", "5", "5"),
        ):
            (tmp_path / name).write_text(text)
            (tmp_path / name).rename(folder / name)  # whole at any instant
            wait_for(lambda name=name: f"{folder / name} " in server.log.read_text())
            assert json.loads(server.ask("GET", "/v2/models/standin")[2])["versions"] == [version]
        stop.set()
        for thread in clients:
            thread.join()
        assert {*responses} == {200}
        assert "3 is not taken" in server.log.read_text()
        assert "4 is not taken: it has another model" in server.log.read_text()


def test_a_rejected_checkpoint_is_retried_with_exponential_backoff(monkeypatch):
    """As while another node does not see its files yet."""
    clock = SimpleNamespace(s=0.0)
    offered = []
    mailbox = SimpleNamespace(rejected_path="", offer=lambda path: offered.append((path, clock.s)))

    def sleep(seconds):
        clock.s += seconds
        mailbox.rejected_path = "2" if clock.s < 200 else ""
        if clock.s > 1000:
            raise InterruptedError

    monkeypatch.setattr(
        http_server, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: clock.s)
    )
    with pytest.raises(InterruptedError):
        http_server._watch_checkpoints(
            mailbox, lambda: "1" if clock.s < 50 else "2" if clock.s < 500 else "3", "1", 1.0
        )
    assert offered == [("2", 50), ("2", 60), ("2", 80), ("2", 120), ("3", 500)]


def test_keys_are_asked_for_but_not_for_health(tmp_path):
    (tmp_path / "keys").write_text("one\n\ntwo\n")
    with serving(tmp_path, 1, "--key-file", tmp_path / "keys") as server:
        assert server.is_ready()
        for key, status in (("one", 200), ("two", 200), ("on", 401), ("", 401), ("one\ttwo", 401)):
            for scheme in ("Bearer", "bearer"):
                assert (
                    server.ask("GET", "/v1/models", headers={"Authorization": f"{scheme} {key}"})[0]
                    == status
                ), key
        assert server.ask("GET", "/v1/models", headers={"Authorization": "Basic one"})[0] == 401
        assert server.ask("POST", "/v1/completions", b" " * (1 << 26))[0] == 401


@pytest.mark.parametrize(
    "options, code, words",
    [
        (["/nowhere"], 1, "/nowhere"),
        ([], 2, "checkpoint"),
        (["FILE", "--port", "TAKEN"], 2, "another program listens there"),
    ],
)
def test_a_server_that_cannot_start_says_why_in_one_line(tmp_path, options, code, words):
    (tmp_path / "text").write_text("1")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        places = {"FILE": tmp_path / "text", "TAKEN": taken.getsockname()[1]}
        exit_code, out, err = run(
            2, *(places.get(option, option) for option in options), program=STANDIN
        )
    # launchers may have a word too
    lines = [line for line in err.splitlines() if line.startswith("hpcai")]
    assert (exit_code, out, len(lines)) == (code, "", 1), err
    assert words in lines[0]


@pytest.mark.parametrize(
    "options, words",
    [
        (["--host", "192.0.2.1"], "expected --key-file or a policy"),
        (["--mesh", "tp=3"], "--mesh tp=3"),
        (["--key-file", "/nowhere"], "--key-file /nowhere"),
        (["--key-file", "/dev/null"], "has no key"),
        (["--ssl-certfile", "/nowhere"], "--ssl-certfile"),
        (["--ssl-keyfile", "/nowhere"], "give --ssl-certfile"),
        (["--ssl-keyfile-password", "secret"], "give --ssl-certfile"),
        (["--name", "a/b/c"], "--name: expected NAME or OWNER/NAME"),
        (["--port", "65536"], "--port: expected an integer"),
        (["--stall-s", "nan"], "--stall-s: expected a number of seconds"),
        (["--prot", "1"], "is --port meant"),
    ],
)
def test_options_are_checked_before_the_checkpoint_is_read(options, words):
    with pytest.raises(UsageError, match=re.escape(words)):
        http_server.serve(
            threads.alone(), settings.read(["/nowhere", "--port", "0", *options]), None, None
        )
