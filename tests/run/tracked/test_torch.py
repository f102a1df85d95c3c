"""PyTorch's tensors, modules, optimizers and schedulers end as they do without a run."""

import copy
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.run.tracked import arrays, kinds
from hpcai.run.tracked.declarations import Declaration
from hpcai.run.tracked.gpus import RankGpus
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.recovering import StateCopy
from hpcai.run.tracked.structure import RestoreCheck
from tests.support.run.helpers import after_failure, no_step, refusal, restored, tracking, train
from tests.support.run.ranks import on_ranks

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.slow

DTYPES = ["bfloat16", "float16", "float64", "float8_e4m3fn", "bool", "complex64", "uint8", "int64"]


@pytest.fixture(autouse=True)
def one_thread():
    """BatchNorm's rounding depends on the number of threads, which an earlier test may have set for
    the main thread alone.
    """
    torch.set_num_threads(1)


def assert_equal(got, expected):
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


def tensors(comm):
    odd = [
        torch.zeros(()),
        torch.zeros(0, 2),
        torch.zeros(4, 6).T[::2],
        torch.zeros(3, 2, dtype=torch.bfloat16).T,
    ]
    odd += [torch.nn.Parameter(torch.zeros(2)), torch.zeros(2, dtype=torch.complex64).conj()]
    return {
        "tensors": [torch.zeros(2, 3, dtype=getattr(torch, dtype)) for dtype in DTYPES] + odd,
        "new": [],
    }


def fill(state, number, comm):
    for x in state["tensors"]:
        values = torch.arange(1, x.numel() + 1).reshape(x.shape) * (1 + 2j if x.is_complex() else 1)
        x.detach().copy_(values)
    state["new"] += [torch.ones((), dtype=torch.bfloat16), torch.ones(2, requires_grad=True)]


def test_tensors_are_restored_in_place(tmp_path):
    expected = train(tmp_path, 2, tensors, fill, 1)[0]
    given = tensors(None)
    before = list(given["tensors"])
    (state,) = train(tmp_path, 1, lambda comm: given, no_step, 1)
    assert_equal(state, expected)
    assert list(map(id, state["tensors"])) == list(map(id, before))
    assert [x.requires_grad for x in state["new"]] == [False, True]


def trainer(optimizer="AdamW", width=4):
    template = torch.nn.Sequential(
        torch.nn.Linear(3, width), torch.nn.BatchNorm1d(width), torch.nn.Linear(width, 1)
    )

    def make(comm):
        model = copy.deepcopy(template)
        settings = {"momentum": 0.9} if optimizer == "SGD" else {}
        stepper = getattr(torch.optim, optimizer)(model.parameters(), lr=0.01, **settings)
        schedulers = torch.optim.lr_scheduler
        phases = [
            schedulers.LambdaLR(stepper, lambda step: 0.5),
            schedulers.MultiStepLR(stepper, [2, 3]),
        ]
        scheduler = schedulers.SequentialLR(stepper, phases, [1])
        return {
            "model": model,
            "optimizer": stepper,
            "scheduler": scheduler,
            "rng": torch.Generator().manual_seed(1),
        }

    return make


def learn(state, number, comm):
    state["model"](torch.randn(8, 3, generator=state["rng"])).square().mean().backward()
    state["optimizer"].step()
    state["optimizer"].zero_grad()
    state["scheduler"].step()


def learned(state):
    return (
        state["model"].state_dict(),
        state["optimizer"].state_dict()["state"],
        state["scheduler"].get_last_lr(),
    )


def plain_loop(make, steps):
    state = make(None)
    for number in range(steps):
        learn(state, number, None)
    return learned(state)


@pytest.mark.parametrize(
    ("optimizer", "before", "after"), [("AdamW", 2, 3), ("SGD", 4, 1), ("Adafactor", 1, 2)]
)
def test_a_training_resumes_bit_for_bit(tmp_path, optimizer, before, after):
    make = trainer(optimizer)
    train(tmp_path, before, make, learn, 2)
    for state in train(tmp_path, after, make, learn, 5):
        assert_equal(learned(state), plain_loop(make, 5))


@pytest.mark.parametrize("whole_step", [False, True])
def test_a_step_that_is_made_again_counts_once(whole_step):
    make = trainer()

    def attempt(values, comm):
        if whole_step:
            learn(values, 0, comm)
        values["model"](torch.randn(8, 3, generator=values["rng"])).sum().backward()

    def then(values, comm):
        for number in range(2):
            learn(values, number, comm)
        return learned(values)

    assert_equal(after_failure(2, [0], make, attempt, then)[0], plain_loop(make, 2))


def test_a_repeated_step_updates_no_parameter_by_a_gradient_of_its_first_attempt():
    def make(comm):
        model = torch.nn.ParameterList([torch.ones(1), torch.ones(1)])
        return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), weight_decay=1)}

    def attempt(values, comm):
        values["model"][1].sum().backward()

    def then(values, comm):
        values["optimizer"].step()
        return values["model"][1].item()

    assert after_failure(2, [0], make, attempt, then) == [1]


def test_gradients_that_a_failed_first_step_has_set_up_stay():
    model = torch.nn.Linear(1, 1)
    before = StateCopy({"model": model}, {"model": Declaration("replicated")}, 1, None)
    model.bias.grad = kept = torch.ones(1)
    on_ranks(1, lambda comm: before.restore(StateRanks(comm), RankGpus()))
    assert model.bias.grad is kept


@pytest.mark.parametrize("declare", [lambda model: model, partial(hpcai.per_rank, merge="mean")])
def test_other_ranks_get_the_mean_of_batch_norms_buffers(tmp_path, declare):
    make = trainer()

    def forward(state, number, comm):
        state["model"](torch.arange(6.0).reshape(2, 3) * comm.rank)

    def declared(comm):
        return {"model": declare(make(comm)["model"])}

    saved = [state["model"].state_dict() for state in train(tmp_path, 2, declared, forward, 1)]
    expected = {key: ((x.double() + saved[1][key]) / 2).to(x.dtype) for key, x in saved[0].items()}
    for state in train(tmp_path, 3, declared, forward, 1):
        assert_equal(dict(state["model"].state_dict()), expected)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("model", "model['state_dict']['0.weight']: expected an array of float32 (4, 3)"),
        ("optimizer", "optimizer: expected (4, 3) as the shape of parameter 0"),
    ],
)
def test_another_model_is_refused(tmp_path, name, words):
    train(tmp_path, 1, trainer(), learn, 1)
    wider = trainer(width=5)
    assert words in refusal(2, tracking(tmp_path, lambda comm: {name: wider(comm)[name]}))


@pytest.mark.parametrize("wrapped_before", [False, True])
def test_weights_in_an_attribute_named_module_stay_there_if_a_wrapper_changes(
    tmp_path, wrapped_before
):
    models = [torch.nn.Linear(1, 1) for _ in range(2)]
    for model, is_wrapped in zip(models, (wrapped_before, not wrapped_before), strict=True):
        model.module = torch.nn.Linear(1, 1)
        tracked = torch.nn.DataParallel(model) if is_wrapped else model
        train(tmp_path, 1, lambda comm, tracked=tracked: {"model": tracked}, no_step, 1)
    assert_equal(models[1].state_dict(), models[0].state_dict())


def test_generators_of_ranks_get_streams_of_their_own_on_other_ranks(tmp_path):
    def make(comm):
        return {"rng": hpcai.per_rank(torch.Generator().manual_seed(comm.rank))}

    states = train(tmp_path, 2, make, no_step, 1) + train(tmp_path, 3, make, no_step, 1)
    assert len({torch.rand(1, generator=state["rng"]).item() for state in states}) == 5


def test_tensors_without_dense_values_are_refused():
    bits = torch.zeros(1, dtype=torch.uint8).view(torch.bits8)
    for x in (
        bits,
        torch.eye(2).to_sparse(),
        torch.zeros(1, device="meta"),
        torch.nn.LazyLinear(2),
    ):
        assert "expected state that can be saved" in refusal(
            1, tracking(None, lambda comm, x=x: {"x": x})
        )


def test_a_data_set_around_a_loader_goes_on_among_the_survivors(tmp_path):
    from hpcai.torch.data import LoaderDataset, StatefulDataLoader

    np.save(tmp_path / "x.npy", np.arange(12))

    def make(comm):
        loaders = [
            hpcai.data.loader(tmp_path / "x.npy", 6, comm, shuffle=False, workers=0)
            for _ in range(2)
        ]
        return {"data": [LoaderDataset(loaders[0]), StatefulDataLoader(loaders[1])]}

    def first_batches(values, comm):
        return [x.flatten().tolist() for data in values["data"] for x in next(iter(data)).values()]

    batches = after_failure(
        3, [1], make, lambda *arguments: first_batches(*arguments) and None, first_batches
    )
    assert batches == [[[0, 1, 2]] * 2, [[3, 4, 5]] * 2]
    with pytest.raises(hpcai.errors.RanksLost, match="data cannot go on with other ranks"):
        after_failure(
            2, [1], lambda comm: {"data": StatefulDataLoader(range(4))}, lambda *_: None, None
        )


def test_only_expanded_and_inference_tensors_are_replaced():
    with torch.inference_mode():
        frozen = torch.zeros(2)
    zero = torch.zeros(1)
    replaced = [frozen, zero.expand(1, 2)]
    kept = [zero.as_strided([1], [0]), zero.expand(0, 2)]
    for tensors, is_kept in ((replaced, False), (kept, True)):
        for x in tensors:
            values = torch.arange(1.0, x.numel() + 1).reshape(x.shape)
            result = restored(x, values)
            assert_equal(result, values)
            assert (result is x) == is_kept


def test_gradients_are_zeroed_in_place():
    model = torch.nn.Linear(2, 1)
    for tracked in (model, model.bias, torch.optim.SGD([model.bias])):
        model.bias.grad = torch.ones(1)
        restored(tracked, tracked)
        assert model.bias.grad.tolist() == [0]


def test_a_copy_of_a_tensor_reuses_a_spare_one():
    spare = torch.zeros(2)
    assert arrays.copy_array(torch.ones(2), spare) is spare
    assert spare.tolist() == [1, 1]


def test_a_saved_tensor_needs_torch_only_where_the_program_has_no_array(monkeypatch):
    saved = kinds.describe(torch.ones(1), "x")
    monkeypatch.setattr(arrays, "sys", SimpleNamespace(modules={"numpy": np}))
    RestoreCheck("run").target(kinds.describe(np.ones(1), "x"), saved, "x")
    for current in (None, kinds.describe(0, "x")):
        with pytest.raises(hpcai.errors.CheckpointError, match="expected torch to be imported"):
            RestoreCheck("run").target(current, saved, "x")


def test_a_registered_pytree_resumes(tmp_path):
    class Pair:
        def __init__(self, items, context=None):
            self.items = list(items)

    torch.utils._pytree.register_pytree_node(Pair, lambda pair: (pair.items, None), Pair)

    def step(state, number, comm):
        return {"pair": Pair(item + 1 for item in state["pair"].items)}

    for total in (2, 3):
        (state,) = train(
            tmp_path, 1, lambda comm: {"pair": Pair([torch.zeros(()), 1])}, step, total
        )
    assert state["pair"].items == [3, 4]
