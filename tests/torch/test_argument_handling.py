"""Each argument of hpcai.torch has its effect, and handles that are asked say what handles say that
are waited for.
"""

import time

import numpy as np
import pytest

torch = pytest.importorskip("torch")
dist = torch.distributed
pytestmark = [pytest.mark.promise, pytest.mark.mpi]

import hpcai.torch  # noqa: E402

SIZES = {"large": (40, 50), "small": (30,)}


class Slopes(torch.nn.Module):
    """The gradient of each parameter is what `forward` is given for it."""

    def __init__(self):
        super().__init__()
        for name, shape in SIZES.items():
            self.register_parameter(name, torch.nn.Parameter(torch.zeros(shape)))

    def forward(self, slopes):
        return sum((getattr(self, name) * slopes[name]).sum() for name in SIZES)


def slopes(rank, step):
    rng = np.random.default_rng([rank, step])
    return {
        name: torch.from_numpy(rng.normal(size=shape).astype(np.float32))
        for name, shape in SIZES.items()
    }


def means(world, how, steps=1, same=False, **options):
    """What arrives of each step's gradients, and their exact means.

    same: each step has the same gradients.
    """
    net = torch.nn.parallel.DistributedDataParallel(
        Slopes(), process_group=world, gradient_as_bucket_view=True
    )
    hpcai.torch.hook(net, how, **options)
    reduced = []
    exact = []
    for step in range(steps):
        net.zero_grad()
        net(slopes(dist.get_rank(), step * (not same))).backward()
        reduced.append(
            {name: parameter.grad.clone() for name, parameter in net.module.named_parameters()}
        )
        every = [slopes(rank, step * (not same)) for rank in range(dist.get_world_size())]
        exact.append(
            {name: torch.stack([gradients[name] for gradients in every]).mean(0) for name in SIZES}
        )
    return reduced, exact


def test_gradients_are_means_and_small_ones_are_not_compressed(world):
    reduced, exact = means(world, "none", steps=3)
    for step, other in zip(reduced, exact, strict=True):
        torch.testing.assert_close(step, other)
    for smallest, compressed in ((31, ["large"]), (30, ["large", "small"]), (2001, [])):
        reduced, exact = means(world, "topk:0.1", smallest=smallest)
        for name in SIZES:
            kept = reduced[0][name].count_nonzero().item() / exact[0][name].numel()
            assert (kept < 0.9) == (name in compressed), (smallest, name)
            if name not in compressed:
                torch.testing.assert_close(reduced[0][name], exact[0][name])


def test_the_residual_is_delivered_later_only_with_feedback(world):
    """The same gradient again and again: with feedback all elements arrive in the mean, without it
    always the same ones.
    """
    for feedback in (True, False):
        reduced, exact = means(
            world, "topk:0.25", steps=24, same=True, feedback=feedback, smallest=1
        )
        mean = torch.stack([step["large"] for step in reduced]).mean(0)
        off = ((mean - exact[0]["large"]).norm() / exact[0]["large"].norm()).item()
        assert off < 0.2 if feedback else off > 0.3
        assert torch.equal(reduced[0]["large"], reduced[1]["large"]) != feedback


def test_the_seed_determines_which_elements_are_sent(world):
    drawn = [means(world, "randomk:0.1", seed=seed)[0][0]["large"] != 0 for seed in (3, 3, 4)]
    assert torch.equal(drawn[0], drawn[1])
    assert not torch.equal(drawn[0], drawn[2])


def polled(work):
    end = time.monotonic() + 60
    while not work.is_completed():
        assert time.monotonic() < end
    return work


def test_handles_are_completed_when_the_tensors_are_there(world):
    rank = dist.get_rank()
    ranks = dist.get_world_size()
    x = torch.full((5,), rank + 1.0)
    y = torch.full((3,), rank)
    works = [
        dist.all_reduce(x, async_op=True),
        dist.all_reduce(y, dist.ReduceOp.MAX, async_op=True),
    ]
    for work in reversed(works):
        polled(work)
    assert (x.tolist(), y.tolist()) == ([ranks * (ranks + 1) / 2] * 5, [ranks - 1] * 3)
    assert all(work.is_success() and work.wait() for work in works)
    z = torch.full((2,), float(rank))
    assert (
        dist.all_reduce(z, async_op=True).get_future().wait()[0].tolist()
        == [ranks * (ranks - 1) / 2] * 2
    )
    to = (rank + 1) % ranks
    source = (rank - 1) % ranks
    if ranks > 1:
        # the first one is received by way of a copy
        buffers = [torch.zeros(2, 2)[:, 0], torch.zeros(1)]
        received = [dist.irecv(buffer, source, tag=tag) for tag, buffer in enumerate(buffers)]
        sent = [
            dist.isend(torch.full((n,), float(rank + 10 * tag)), to, tag=tag)
            for tag, n in ((1, 1), (0, 2))
        ]
        for work in (*received, *sent):
            polled(work)
        assert [buffer.tolist() for buffer in buffers] == [[source] * 2, [source + 10]]


def test_shared_tensors_are_of_their_group_shape_and_dtype(world):
    rank = dist.get_rank()
    alone = [dist.new_group([member]) for member in range(dist.get_world_size())][rank]
    x = hpcai.torch.symmetric_empty(2, 3, dtype=torch.int32)
    assert (x.shape, x.dtype) == ((2, 3), torch.int32)
    dist.all_reduce(x.fill_(1))
    assert x.unique().tolist() == [dist.get_world_size()]
    private = hpcai.torch.symmetric_empty(4, dtype=torch.bfloat16, group=alone).fill_(rank)
    dist.all_reduce(private, group=alone)
    assert private.tolist() == [rank] * 4
    again = dist.new_group(range(dist.get_world_size()))
    shared = hpcai.torch.symmetric_empty(4, group=again).numpy()
    known = [group.comm.addresses(shared) is not None for group in (world, again)]
    assert known == [False, again.comm.shares_memory]


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_a_summing_loss_is_declared_by_reduction(comm, tmp_path, reduction):
    """Either way a step is along the mean over samples: of (w - x)^2 the gradient is 2 (w - mean
    x).
    """
    x = np.arange(12, dtype=np.float32)[:, None]
    net = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(net.weight, 5.0)
    wrapped = hpcai.torch.model(
        net, lambda y, target: getattr(((y / 7 - 1) ** 2), reduction)(), reduction=reduction
    )
    data = (x * 0 + 7, np.zeros(12), x[:2], np.zeros(2))
    options = {
        "steps": 1,
        "batch": 12,
        "lr": 0.1,
        "optimizer": "sgd",
        "run_dir": comm.on_root(lambda: str(tmp_path)),
    }
    trained = hpcai.fit(wrapped, data, comm, **options)
    hpcai.torch.load(net, trained.parameters)
    assert net.weight.item() == pytest.approx(5 - 0.1 * 2 * (5 - 1), rel=1e-5)
