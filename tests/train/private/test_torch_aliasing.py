"""A module that changes or shares tensors gets autograd's gradient for each sample, or is refused."""

import numpy as np
import pytest

from hpcai.errors import UsageError
from hpcai.nn import per_sample
from tests.support.nn.per_sample import clipped

torch = pytest.importorskip("torch")

from tests.support.train.torch import Calls, clipped_sum, one_by_one, problem, wrapped  # noqa: E402

nn = torch.nn
functional = torch.nn.functional

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:`torch.jit.script` is deprecated"),
]


def net(middle, prepare=lambda module: None):
    """Return a module that applies `middle(module, h)` between its first and its last layer."""
    layers = {name: nn.Linear(8, 8) for name in ("first", "a", "b")}
    module = Calls(lambda m, x: m.last(middle(m, m.first(x))), last=nn.Linear(8, 3), **layers)
    prepare(module)
    return module


def both(m, h):
    return m.b(m.a(h).tanh())


def write_into_half(m, h):
    h[:, :4] = m.a(h)[:, 4:]
    return h


def reuse_buffer(m, h):
    scratch = h.clone()
    y = m.a(scratch)
    return y + m.b(scratch.copy_(h.tanh()))


def without_gradient_first(m, h):
    with torch.no_grad():
        gate = m.a(h).sigmoid()
    return gate * m.a(h)


def hook_on_tensor(m, h):
    y = m.a(h)
    y.register_hook(lambda dy: 3 * dy)
    return y


def derivative(m, h):
    return torch.autograd.grad(m.b(m.a(h).tanh()).sum(), h, create_graph=True)[0]


def tangent(m, h):
    with torch.autograd.forward_ad.dual_level():
        dual = torch.autograd.forward_ad.make_dual(h, torch.ones_like(h))
        return torch.autograd.forward_ad.unpack_dual(m.a(dual).tanh()).tangent


def tie(m):
    m.b.weight = m.a.weight


def keep_in_list(m):
    m.kept = [m.a.weight]


def remember(m, h):
    m.seen = h.detach()
    return h


def shifted_tokens(m, x):
    tokens = x.clone()
    h = m.embed(tokens)
    return m.head(h + m.embed(tokens.neg_().add_(2)).tanh())


CHANGED_INPUTS = {
    "residual": (lambda m, h: h.add_(m.a(h)), lambda m, h: h + m.a(h)),
    "activation": (lambda m, h: m.a(h) + h.relu_(), lambda m, h: m.a(h) + h.relu()),
    "slice": (write_into_half, lambda m, h: torch.cat([m.a(h)[:, 4:], h[:, 4:]], 1)),
    "base of a view": (lambda m, h: m.a(h.view(8)) + h.mul_(2), lambda m, h: m.a(h) + 2 * h),
    "detached alias": (lambda m, h: m.a(h) + h.detach().zero_(), lambda m, h: m.a(h)),
    "data": (lambda m, h: m.a(h) + h.data.mul_(2), lambda m, h: m.a(h) + 2 * h.detach()),
    "buffer used again": (reuse_buffer, lambda m, h: m.a(h) + m.b(h.tanh())),
}
"""Name -> code that overwrites a layer's input, and its meaning. Autograd itself refuses most."""

EQUAL = {
    "output scaled": (lambda m, h: m.a(h).mul_(2),),
    "ReLU(inplace=True)": (lambda m, h: m.b(nn.ReLU(inplace=True)(m.a(h))),),
    "residual into the output": (lambda m, h: m.a(h).add_(h),),
    "view of the output": (lambda m, h: (y := m.a(h), y[:, :4].zero_())[0],),
    "expanded input": (lambda m, h: m.a(h.expand(3, 8)).tanh().sum(0, keepdim=True),),
    "strided input": (lambda m, h: m.a(torch.cat([h, h.tanh()], 1)[:, ::2]),),
    "constant input": (lambda m, h: h * m.a(torch.ones(8)),),
    "output dropped": (lambda m, h: (m.a(h), m.b(h))[1],),
    "used twice": (lambda m, h: m.a(m.a(h).tanh()),),
    "used twice on other rows": (lambda m, h: m.a(h) + m.a(torch.cat([h, -h])).tanh().prod(0),),
    "also without gradient": (without_gradient_first,),
    "tied": (both, tie),
    "weight transposed": (lambda m, h: functional.linear(m.a(h).tanh(), m.a.weight.T),),
    "weight sliced": (lambda m, h: m.a(h) * m.a.weight[0],),
    "weight detached": (lambda m, h: m.a(h) @ m.a.weight.detach(),),
    "weight by keyword": (lambda m, h: functional.linear(m.a(h), weight=m.a.weight),),
    "weight as an input": (lambda m, h: m.a(h) @ m.b(m.a.weight),),
    "weight as a table": (
        lambda m, h: m.a(h) * functional.embedding(torch.tensor([2]), m.a.weight),
    ),
    "forward hook": (
        both,
        lambda m: m.a.register_forward_hook(lambda _, x, y: y.mul_(2).add_(x[0])),
    ),
    "forward hook with the weight": (
        both,
        lambda m: m.a.register_forward_hook(lambda a, x, y: y @ a.weight),
    ),
    "forward pre-hook": (both, lambda m: m.a.register_forward_pre_hook(lambda _, x: x[0].mul_(2))),
    "hook on a tensor": (hook_on_tensor,),
    "derivative": (derivative,),
    "tangent": (tangent,),
    "inner jvp without a layer": (lambda m, h: torch.func.jvp(torch.tanh, (m.a(h),), (h,))[1],),
}

BY_VMAP = r"a \(Linear\) cannot compute each sample"
REFUSED = {
    "inner grad": (BY_VMAP, lambda m, h: torch.func.grad(lambda h: both(m, h).sum())(h)),
    "inner jvp": (BY_VMAP, lambda m, h: torch.func.jvp(lambda h: both(m, h), (h,), (h,))[1]),
    "inner vmap": (BY_VMAP, lambda m, h: torch.func.vmap(m.a)(h)),
    "checkpoint": (
        BY_VMAP,
        lambda m, h: torch.utils.checkpoint.checkpoint(m.a, h, use_reentrant=False),
    ),
    "backward hook": (
        BY_VMAP,
        both,
        lambda m: m.a.register_full_backward_hook(lambda _, dx, dy: (2 * dx[0],)),
    ),
    "hook on a weight": (
        "a.weight has a hook",
        both,
        lambda m: m.a.weight.register_hook(lambda gradient: 0 * gradient),
    ),
    "input kept in a buffer": (
        "the buffer seen changes",
        remember,
        lambda m: m.register_buffer("seen", torch.zeros(1, 8)),
    ),
    "weight kept in a list": (
        "^--private: expected a.weight to be read",
        lambda m, h: m.a(h) @ m.kept[0],
        keep_in_list,
    ),
}


def require_equal(module, oracle, x, target):
    rows = one_by_one(oracle, x, target)
    limit = np.median(np.linalg.norm(rows, axis=1))
    model = wrapped(module, x)
    per_sample.require(model, x[:1], target[:1])
    np.testing.assert_allclose(
        clipped_sum(model, x, target, limit), clipped(rows, limit), atol=1e-5 * limit
    )


@pytest.mark.parametrize("name", CHANGED_INPUTS)
def test_a_layer_s_gradient_has_its_input_as_it_was(name):
    in_place, meaning = CHANGED_INPUTS[name]
    module, x, target = problem(lambda: net(in_place), (8,))
    oracle, _, _ = problem(lambda: net(meaning), (8,))
    require_equal(module, oracle, x, target)


@pytest.mark.parametrize("name", EQUAL)
def test_the_gradients_are_autograd_s(name):
    module, x, target = problem(lambda: net(*EQUAL[name]), (8,))
    require_equal(module, module, x, target)


def test_an_embedding_s_gradient_has_its_tokens_as_they_were():
    def make(function):
        return problem(
            lambda: Calls(function, embed=nn.Embedding(3, 8), head=nn.Linear(8, 3)), None
        )

    module, x, target = make(shifted_tokens)
    oracle, _, _ = make(lambda m, x: m.head(m.embed(x) + m.embed(2 - x).tanh()))
    require_equal(module, oracle, x, target)


@pytest.mark.parametrize("name", REFUSED)
def test_the_rest_is_refused_by_name(name):
    message, *code = REFUSED[name]
    module, x, target = problem(lambda: net(*code), (8,))
    with pytest.raises(UsageError, match=message):
        per_sample.require(wrapped(module, x), x[:1], target[:1])


def test_a_loss_that_reads_the_weights_is_refused():
    module, x, target = problem(lambda: net(both), (8,))
    model = wrapped(
        module,
        x,
        loss=lambda y, target: functional.cross_entropy(y, target) + module.b.weight.square().sum(),
    )
    with pytest.raises(UsageError, match=r"expected b\.weight to be read"):
        per_sample.require(model, x[:1], target[:1])
