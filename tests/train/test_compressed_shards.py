"""Compression with ZeRO and with 16-bit dtypes."""

import numpy as np
import pytest

from hpcai.errors import UsageError
from hpcai.strategies.strategy import find_state
from hpcai.strategies.wrappers.mixed import Mixed
from tests.support.collectives import in_place
from tests.support.nodes import on_nodes
from tests.support.train.loop import final, options
from tests.support.train.node_residuals import train
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")

FLAGS = ["--hidden", "96,96", "--optimizer", "sgd", "--batch", "48", "--checkpoint-steps", "100"]


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["aa", "abc", "aabb"])
@pytest.mark.parametrize("dtype", ["f32", "bf16", "f16"])
@pytest.mark.parametrize("zero", "0123")
def test_a_run_follows_the_exact_one_and_resumes_bit_for_bit(tmp_path, hosts, dtype, zero):
    def parameters(run, steps, codec):
        flags = f"--zero {zero} --dtype {dtype} --compress {codec} --steps {steps} --resume auto"
        train(hosts, options(tmp_path, *FLAGS, "--micro-batches", "2", *flags.split(), run=run))
        return final(tmp_path, run)["params"]

    exact = parameters("exact", 4, "none")
    whole = parameters("whole", 4, "int8")
    early = parameters("cut", 1, "int8")
    assert np.array_equal(parameters("cut", 4, "int8"), whole)
    assert 0.001 < np.linalg.norm(whole - exact) / np.linalg.norm(early - exact) < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
@pytest.mark.parametrize("zero", "123")
def test_the_summary_counts_a_quarter_of_the_gradients_and_all_parameters(tmp_path, hosts, zero):
    flags = f"--zero {zero} --compress int8 --steps 2".split()
    report = train(hosts, options(tmp_path, *flags))["compression"]
    half_bytes = 4 * report["elements"] / 2
    assert 1 <= report["exact_bytes"] / half_bytes <= (2 if zero == "3" else 1)
    assert report["plain_bytes"] == half_bytes + report["exact_bytes"]
    assert 0.25 < (report["sent_bytes"] - report["exact_bytes"]) / half_bytes < 0.3


@pytest.mark.slow
@pytest.mark.parametrize("zero", "12")
def test_a_few_exact_arrays_leave_the_others_their_reduce_scatter(tmp_path, zero):
    flags = [*FLAGS, "--zero", zero, "--steps", "1"]
    train("aabb", options(tmp_path, *flags, run="exact"))
    flags += ["--compress", "int8", "--compress-layers", "*.b*=none"]
    report = train("aabb", options(tmp_path, *flags))["compression"]
    assert report["sent_bytes"] < 1.33 * report["exact_bytes"]
    errors = np.abs(final(tmp_path)["params"] - final(tmp_path, "exact")["params"])
    weights, bias, _ = np.split(errors, [64 * 96, 65 * 96])
    assert bias.max() < 1e-8 < 1e-6 < weights.max() < 1e-3


def test_replicas_in_bf16_are_compared_with_their_exchange_in_f32(tmp_path):
    flags = ["--dtype", "bf16", "--strategy", "local:2", "--compress", "int8", "--steps", "2"]
    report = train("ab", options(tmp_path, *FLAGS, *flags))["compression"]
    assert report["plain_bytes"] == 4 * report["elements"]


def test_auto_chooses_anew_if_the_shards_cannot_take_the_resumed_codec(tmp_path, capsys):
    train("aa", options(tmp_path, *FLAGS, "--compress", "powersgd:4", "--steps", "1"))
    flags = ["--zero", "2", "--compress", "auto", "--steps", "2", "--resume", "auto"]
    train("aa", options(tmp_path, *FLAGS, *flags))
    assert "chosen --compress none (there is only one node)" in capsys.readouterr().err


@pytest.mark.filterwarnings("ignore:overflow")
@pytest.mark.parametrize("spike", [1e12, np.inf])
def test_residuals_follow_the_loss_scale_and_outlast_an_overflow(tmp_path, spike):
    chosen = options(tmp_path, *FLAGS, "--dtype", "f16", "--compress", "int4")

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)

        def mean(x, loss_scale):
            find_state(replica.state, Mixed).scale = loss_scale
            replica.strategy.scale(replica.state, 0)
            replica.buffers.gradients.flat[:] = x * loss_scale
            replica.strategy.filled(replica.state, 0)
            return replica.buffers.grads.astype(np.float32) / loss_scale

        x = np.random.default_rng(comm.rank).uniform(-1, 1, replica.params.size)
        delivered = mean(x, 1024)
        assert not np.isfinite(mean(x * spike if comm.rank else x, 1024)).all()
        delivered += sum(mean(0, loss_scale) for loss_scale in (512, 256, 512))
        return np.abs(delivered - in_place(comm.allreduce, x, "mean"))[: 64 * 96].max()

    assert max(on_nodes("aa", program)) < 0.001


def test_sharded_gradients_refuse_a_codec_that_needs_residuals(tmp_path):
    with pytest.raises(UsageError, match="--zero 2 keeps no residuals"):
        train("aa", options(tmp_path, "--zero", "2", "--compress", "sign"))
