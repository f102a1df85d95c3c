"""16-bit gradients travel as 16 bits, and the summary states the bytes that leave a node."""

import numpy as np
import pytest

from hpcai.comm.algorithms import to_owners
from hpcai.comm.transport.threads import ThreadTransport
from tests.support.nodes import on_nodes
from tests.support.train.loop import final, fit, options

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


def train(tmp_path, hosts, flags, run):
    chosen = options(tmp_path, "--hidden", "512,512", *flags.split(), run=run)
    return on_nodes(hosts, lambda comm: fit(chosen, comm))[0]


@pytest.fixture
def step_bytes(tmp_path, monkeypatch):
    """Give a function that returns the bytes of the busiest node in a step, and the report."""
    monkeypatch.setattr(to_owners, "RADIX", 3)
    messages = []
    send = ThreadTransport.send

    def record(self, x, to, lane=0):
        messages.append((self.ranks[self.rank], self.ranks[to], x.nbytes))
        return send(self, x, to, lane)

    def count(hosts, flags, codec):
        per_node = max(map(hosts.count, hosts))
        totals = []
        for steps in (1, 2):
            messages.clear()
            more = f" --compress {codec} --steps {steps}"
            summary = train(tmp_path, hosts, flags + more, f"{codec}{steps}")
            source, target, nbytes = np.array(messages).T
            leaves = source // per_node != target // per_node
            totals.append(np.bincount(source // per_node, nbytes * leaves))
        return max(totals[1] - totals[0]), summary.get("compression")

    monkeypatch.setattr(ThreadTransport, "send", record)
    return count


@pytest.mark.parametrize(
    "hosts, flags",
    [
        ("aabb", ""),
        ("aabb", "--dtype f16"),
        ("aab", ""),
        ("aaabbc", ""),
        ("aaaabbbb", ""),
        ("abcde", ""),
        ("aabb", "--zero 1"),
        ("aabb", "--zero 2"),
        ("aabb", "--allreduce-algorithm halving_doubling"),
    ],
)
def test_a_node_sends_a_16_bit_ring_as_stated(step_bytes, hosts, flags):
    plain, _ = step_bytes(hosts, f"--dtype bf16 {flags}", "none")
    coded, report = step_bytes(hosts, f"--dtype bf16 {flags}", "fp8")
    nodes = len(set(hosts))
    assert plain == pytest.approx(2 * (nodes - 1) / nodes * 2 * report["elements"], rel=0.02)
    assert (report["plain_bytes"], report["sent_bytes"]) == pytest.approx((plain, coded), rel=0.02)


@pytest.mark.parametrize(
    "hosts, flags",
    [
        ("aabb", "--allreduce-algorithm ring"),
        ("aaab", "--zero 1 --dtype bf16"),
        ("aabb", "--zero 3 --dtype bf16"),
        ("aabb", "--dtype bf16 --compress-warmup-steps 9"),
    ],
)
def test_the_summary_follows_other_schedules(step_bytes, hosts, flags):
    plain, _ = step_bytes(hosts, flags, "none")
    coded, report = step_bytes(hosts, flags, "fp8")
    assert (report["plain_bytes"], report["sent_bytes"]) == pytest.approx((plain, coded), rel=0.02)


def test_the_groups_of_a_mesh_send_16_bits(step_bytes):
    sent, _ = step_bytes("aaaabbbb", "--dtype bf16 --mesh tp=2", "none")
    assert sent == pytest.approx(2 * 512 * (64 + 512 + 10), rel=0.03)


@pytest.mark.parametrize("hosts", ["aabb", "aaab"])
def test_rounding_on_nodes_adds_little_to_the_error_of_bf16(tmp_path, hosts):
    def parameters(hosts, dtype):
        train(tmp_path, hosts, f"--dtype {dtype} --optimizer sgd --steps 1", hosts + dtype)
        return final(tmp_path, hosts + dtype)["params"]

    exact = parameters("aaaa", "f32")
    once, twice = (np.linalg.norm(parameters(on, "bf16") - exact) for on in ("aaaa", hosts))
    assert twice < 1.1 * once
