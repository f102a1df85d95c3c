"""--compress file.py:function: a user's codec trains like a built-in one, gets only its device's
arrays, or is refused by name.
"""

import json

import numpy as np
import pytest

from hpcai.common.xp import namespace
from hpcai.compress import cast, dynamiq, quantize, random_k
from hpcai.compress.codec import Codec
from hpcai.errors import UsageError
from tests.support import device
from tests.support.train.loop import final, options, train

pytestmark = pytest.mark.usefixtures("clean_environment")
HERE = "tests.train.builders.test_own_codec"


def int8():
    return quantize.int8()


def five_bits():
    return dynamiq(5)


def summable():
    return random_k(0.5, 0)


def stochastic():
    return quantize.int8(stochastic=True)


def only_for(library):
    inner = cast.fp16()

    def encode(x, state):
        if namespace(x).__name__ != library:
            raise TypeError(f"not of {library}")
        return inner.encode(x, state)

    return Codec(f"for {library}", encode, inner.decode)


def for_cupy():
    return only_for("cupy")


def for_numpy():
    return only_for("numpy")


def uses_what_is_missing():
    import a_missing_library  # noqa: F401


COPY = Codec("copy", lambda x, state: ((x.copy(),), state), lambda payload, n: payload[0])
NO_CODEC = 3
NO_TUPLE = COPY._replace(
    encode=lambda x, state: (x.copy(), state), decode=lambda payload, n: payload
)
UNALIGNED = COPY._replace(encode=lambda x, state: ((np.zeros(1, np.uint8), x.copy()), state))
WIDENS = COPY._replace(decode=lambda payload, n: payload[0].astype(np.float64))
KEEPS_AN_ARRAY = COPY._replace(init=np.zeros_like)


def run(tmp_path, ranks, name, codec, *more, steps=3):
    flags = (
        f"--model mlp --hidden 16 --seed 0 --steps {steps} --compress-smallest 1 --compress {codec}"
    )
    train(ranks, options(tmp_path, *flags.split(), *more, run=name))
    return final(tmp_path, name)


def assert_same(actual, expected):
    assert actual.keys() == expected.keys()
    for key in expected:
        np.testing.assert_array_equal(actual[key], expected[key], key)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "own", "builtin"),
    [(2, "five_bits", "dynamiq:5"), (3, "five_bits", "dynamiq:5"), (2, "summable", "randomk:0.5")],
)
def test_a_named_codec_gives_the_bits_of_the_same_built_in_one(tmp_path, ranks, own, builtin):
    assert_same(
        run(tmp_path, ranks, "own", f"{HERE}:{own}"), run(tmp_path, ranks, "builtin", builtin)
    )


def test_some_layers_may_take_a_named_codec(tmp_path):
    own = run(tmp_path, 2, "own", "sign", "--compress-layers", f"linear1.*={HERE}:int8")
    assert_same(own, run(tmp_path, 2, "builtin", "sign", "--compress-layers", "linear1.*=int8"))


@pytest.mark.slow
def test_a_resumed_run_continues_the_counter_and_the_residuals_but_takes_no_code_from_its_checkpoint(
    tmp_path,
):
    codec = f"{HERE}:stochastic"
    run(tmp_path, 2, "resumed", codec, "--lr-schedule", "constant", steps=2)
    with pytest.raises(UsageError, match=f"give --compress {codec}"):
        run(
            tmp_path, 2, "resumed", "auto", "--lr-schedule", "constant", "--resume", "auto", steps=4
        )
    resumed = run(
        tmp_path, 2, "resumed", codec, "--lr-schedule", "constant", "--resume", "auto", steps=4
    )
    assert_same(resumed, run(tmp_path, 2, "whole", codec, "--lr-schedule", "constant", steps=4))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (f"{HERE}:NO_CODEC", "gave int; expected an hpcai.compress.codec.Codec"),
        (f"{HERE}:NO_TUPLE", "expected a tuple of contiguous numpy arrays"),
        (f"{HERE}:UNALIGNED", "widest dtype first"),
        (f"{HERE}:WIDENS", r"expected decode to return numpy float32\[1000\], got numpy float64"),
        (f"{HERE}:KEEPS_AN_ARRAY", "checkpoints hold no other state"),
        (f"{HERE}:for_cupy", "needs --device cuda"),
        (f"{HERE}:uses_what_is_missing", "a_missing_library.*install what it needs"),
        (f"{HERE}:int9", "has no int9"),
        ("missing.py:make", "there is no file missing.py"),
        ("topk:some", "expected a ratio"),
        (f"auto --compress-layers linear1.*={HERE}:int8", "only built-in codecs"),
        (f"{HERE}:int8 --strategy gossip:ring", "codec for messages between two ranks"),
    ],
)
def test_what_cannot_work_is_refused(tmp_path, flags, message):
    with pytest.raises(UsageError, match=message):
        run(tmp_path, 2, "run", flags)


@pytest.mark.slow
def test_a_codec_for_cupy_gets_no_numpy_array_on_two_nodes(tmp_path, monkeypatch):
    """The summary counts the bytes between nodes by running the codec."""
    device.library("cupy")
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    sent = []
    for name, codec in (("cuda", "for_cupy"), ("cpu", "for_numpy")):
        run(tmp_path, 4, name, f"{HERE}:{codec}", "--device", name)
        report = json.loads((tmp_path / name / "summary.json").read_text())["compression"]
        assert report["sender"] == "node"
        sent.append(report["sent_bytes"] / report["plain_bytes"])
    assert sent == [pytest.approx(0.5, abs=0.04)] * 2  # with scales and padding


@pytest.mark.slow
def test_device_auto_takes_the_cpu_for_a_codec_for_numpy(tmp_path, capsys):
    device.library("cupy")
    run(tmp_path, 1, "run", f"{HERE}:for_numpy", "--device", "auto")
    assert "--device auto takes the CPU" in capsys.readouterr().err
