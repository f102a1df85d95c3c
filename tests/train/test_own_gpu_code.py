"""A user's own layers, optimizers and data on GPUs, and the choice of --device auto."""

import itertools

import numpy as np
import pytest

import hpcai
from hpcai import nn, ops
from hpcai.comm import threads
from hpcai.common.xp import namespace
from hpcai.errors import DataError, UsageError
from hpcai.optim import Optimizer
from hpcai.train.options import compatibility, parser
from hpcai.train.rehearsal.dry_run import layer_summaries
from tests.support import device, pages
from tests.support.ops.foreign import WithDlpack

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

X = np.random.default_rng(0).random((40, 4), np.float32)
Y = (X[:, 0] > 0.5).astype(np.int64)


@pytest.fixture
def cupy():
    return device.library("cupy")


def model_with(tanh):
    def forward(params, cache, x):
        cache["y"] = tanh(x)
        return cache["y"]

    layer = nn.Layer(
        "tanh", {}, forward, lambda params, cache, dy: dy * (1 - cache["y"] * cache["y"])
    )
    layers = nn.linear("a", outputs=8), layer, nn.linear("b", outputs=2)
    return nn.sequential("own", *layers, loss=nn.softmax_cross_entropy(), inputs=(4,))


def host_tanh(x):
    return np.tanh(np.asarray(x))


def fit(folder, model, data=(X, Y), ranks=1, **options):
    return threads.run(
        ranks,
        lambda comm: hpcai.fit(model, data, comm, steps=3, batch=8, run_dir=folder, **options),
    )[0]


def test_a_layer_written_for_cupy_gets_its_sizes_trains_and_predicts(tmp_path, cupy):
    kernel = cupy.ElementwiseKernel("T x", "T y", "y = tanh(x)", "own_tanh")
    expected = fit(tmp_path / "cpu", model_with(np.tanh))
    trained = fit(tmp_path / "gpu", model_with(kernel), ranks=2, device="auto")
    assert trained.options.device == "cuda"
    np.testing.assert_allclose(trained.scores(X), expected.scores(X), atol=1e-5)
    assert [layer.elements for layer in layer_summaries(trained.model, trained.data)] == [8, 8, 2]


@pytest.mark.parametrize("assignment", ['grads["gain"][...] =', 'grads["gain"] ='])
def test_the_layer_of_the_page_learns_however_it_assigns_its_gradient(tmp_path, cupy, assignment):
    blocks = pages.blocks(pages.DOCS / "training/own-model.md")
    (program,) = [block.text for block in blocks if "nn.Layer" in block.text]
    names = {"__name__": "page"}
    exec(program.replace('grads["gain"][...] =', assignment), names)
    trained = fit(tmp_path, names["model"], device="cuda")
    assert (trained.parameters["scale.gain"] != 1).all()


def test_a_layer_for_the_other_device_is_refused_by_name(tmp_path, cupy):
    with pytest.raises(
        UsageError,
        match=r"layer 'tanh' does not take float32 of shape \(8,\) a sample on a GPU: Implicit",
    ):
        fit(tmp_path, model_with(host_tanh), device="cuda")
    with pytest.raises(
        UsageError, match="expected an array of cupy from layer 'tanh', got numpy.ndarray"
    ):
        fit(tmp_path, model_with(cupy.asnumpy), device="cuda")
    with pytest.raises(
        UsageError, match="layer 'tanh' does not take .*; code for cupy needs --device cuda"
    ):
        fit(tmp_path, model_with(cupy.tanh))
    assert not list(tmp_path.iterdir())


def test_a_users_layer_is_checked_in_every_step(tmp_path, cupy):
    passes = itertools.count()

    def relu(x):
        is_late = len(x) == 8 and next(passes) == 2
        return ops.relu_into(namespace(x).empty_like(x[1:] if is_late else x), x)

    with pytest.raises(ValueError, match="relu_into"):
        fit(tmp_path, model_with(relu), device="cuda")


def optimizer_of(library):
    def update(params, grads, state, lr, *more):
        state["sum"] += grads
        params -= np.float32(lr) * state["sum"]

    return Optimizer(
        "own", lambda params: {"sum": library.zeros(params.shape, params.dtype)}, update
    )


def test_an_optimizer_needs_state_on_the_runs_device(tmp_path, cupy):
    expected = fit(tmp_path / "cpu", "softmax", optimizer=optimizer_of(np), lr=0.1)
    trained = fit(tmp_path / "gpu", "softmax", optimizer=optimizer_of(cupy), lr=0.1, device="cuda")
    np.testing.assert_allclose(trained.scores(X), expected.scores(X), atol=1e-5)
    with pytest.raises(UsageError, match="expected sum as an array of cupy, got numpy.ndarray"):
        fit(tmp_path / "mixed", "softmax", optimizer=optimizer_of(np), lr=0.1, device="cuda")


def test_auto_takes_the_cpu_for_code_that_needs_it(tmp_path, cupy, capsys):
    external = nn.external({"w": np.zeros((4, 2))}, lambda p, x, target: (0.0, {"w": p["w"]}))
    runs = {
        "layer 'tanh' does not take": {"model": model_with(host_tanh)},
        "has its own device": {"model": external},
        "expected sum as an array of cupy": {
            "model": "softmax",
            "optimizer": optimizer_of(np),
            "lr": 0.1,
        },
        "--strategy local:2 does not": {"model": "softmax", "strategy": "local:2"},
    }
    for number, (words, options) in enumerate(runs.items()):
        assert fit(tmp_path / str(number), device="auto", **options).options.device == "cpu"
        (line,) = [
            line
            for line in capsys.readouterr().err.splitlines()
            if "--device auto takes the CPU" in line
        ]
        assert words in line


NEED_THE_CPU = (
    *("--guard", "--robust median", "--private epsilon=1,delta=1e-5"),
    *("--strategy local:4", "--strategy ps", "--strategy gossip:ring"),
    *(
        "--data svmlight:a --model logistic",
        "--data svmlight:a --model fm --strategy hogwild --optimizer sgd",
    ),
)


@pytest.mark.parametrize("flags", NEED_THE_CPU)
def test_options_that_need_the_cpu_take_it_with_auto_and_refuse_cuda_with_a_reason(flags):
    assert compatibility.cpu_only_options(parser.parse([*flags.split(), "--device", "auto"]))
    with pytest.raises(UsageError, match="--device cuda; ."):
        parser.parse([*flags.split(), "--device", "cuda"])


def test_data_and_samples_may_be_on_a_gpu(tmp_path, cupy):
    class Rows(WithDlpack):
        def __len__(self):
            return len(self.memory)

        def __getitem__(self, rows):
            return Rows(self.memory[rows])

    expected = fit(tmp_path / "host", "softmax")
    for name, wrap in {"cupy": cupy.asarray, "other": lambda x: Rows(cupy.asarray(x))}.items():
        trained = fit(tmp_path / name, "softmax", (wrap(X), wrap(Y)), ranks=2)
        np.testing.assert_allclose(trained.scores(wrap(X)), expected.scores(X), atol=1e-6)


def test_shards_of_data_on_gpus_are_noticed(tmp_path, cupy):
    def program(comm):
        hpcai.fit(
            "softmax",
            (cupy.asarray(X[comm.rank :: 2]), cupy.asarray(Y[comm.rank :: 2])),
            comm,
            run_dir=tmp_path,
        )

    with pytest.raises(DataError, match="rank 1 has other arrays than rank 0"):
        threads.run(2, program)
