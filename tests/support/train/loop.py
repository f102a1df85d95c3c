"""What train/test_loop.py shares with other tests."""

from hpcai.checkpoint import format
from hpcai.comm import threads
from hpcai.nn import layers
from hpcai.train.loop import fit
from hpcai.train.options import parser
from tests.support.checkpoint.listing import newest_checkpoint


def options(tmp_path, *flags, run="run"):
    return parser.parse(["--run-dir", str(tmp_path / run), "--batch", "64", *flags])


def train(ranks, chosen):
    return threads.run(ranks, lambda comm: fit(chosen, comm))[-1]


def final(tmp_path, run="run"):
    return format.read(newest_checkpoint(tmp_path / run))[1].arrays


def after_gradients(monkeypatch, hook):
    """Call hook(a layer's name, its gradients) whenever backward has written them."""
    write = layers.write_gradients

    def write_and_call(layer, params, grads, cache, dy):
        write(layer, params, grads, cache, dy)
        hook(layer.name, grads)

    monkeypatch.setattr(layers, "write_gradients", write_and_call)
