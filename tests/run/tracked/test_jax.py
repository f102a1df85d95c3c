"""JAX's arrays, keys and pytrees end as they do without a run."""

import dataclasses
import functools
import typing

import numpy as np
import pytest

import hpcai
from tests.support.run.helpers import after_failure, no_step, opened, refusal, restored, train

jax = pytest.importorskip("jax")
jnp = jax.numpy

pytestmark = pytest.mark.slow


class AdamState(typing.NamedTuple):
    count: typing.Any
    mean: typing.Any


class EmptyState(typing.NamedTuple):
    pass


@functools.partial(
    jax.tree_util.register_dataclass, data_fields=["params", "optimizer"], meta_fields=["apply"]
)
@dataclasses.dataclass(frozen=True)
class TrainState:
    params: typing.Any
    optimizer: typing.Any
    apply: typing.Callable


def make(comm):
    params = {"w": jnp.ones((2, 3)), "half": jnp.ones(2, jnp.bfloat16)}
    optimizer = (AdamState(0, jax.tree.map(jnp.zeros_like, params)), EmptyState(), None)
    return {
        "state": TrainState(params, optimizer, jnp.tanh),
        "key": jax.random.key(0),
        "scale": jnp.full(2, 0.5),
    }


@functools.partial(jax.jit, donate_argnums=0)
def update(values):
    state = values["state"]
    key, noise = jax.random.split(values["key"])
    adam, *others = state.optimizer
    mean = jax.tree.map(
        lambda m, x: m + state.apply(x) * jax.random.normal(noise, x.shape, x.dtype),
        adam.mean,
        state.params,
    )
    params = jax.tree.map(lambda x, m: x - values["scale"][0] * m, state.params, mean)
    optimizer = (AdamState(adam.count + 1, mean), *others)
    return {
        "state": TrainState(params, optimizer, state.apply),
        "key": key,
        "scale": values["scale"] * 0.9,
    }


def learn(values, number, comm):
    return update(dict(values))


def bits(values):
    leaves, definition = jax.tree.flatten(values | {"key": jax.random.key_data(values["key"])})
    return definition, [
        (jax.typeof(x), isinstance(x, jax.Array), np.asarray(x).tobytes()) for x in leaves
    ]


def plain_loop(steps):
    values = make(None)
    for _ in range(steps):
        values = update(values)
    return bits(values)


@pytest.mark.parametrize(("before", "after"), [(1, 1), (2, 3), (4, 1)])
def test_a_training_resumes_bit_for_bit(tmp_path, before, after):
    train(tmp_path, before, make, learn, 2)
    for total in (2, 4):
        for values in train(tmp_path, after, make, learn, total):
            assert bits(values) == plain_loop(total)


def test_a_step_that_has_donated_its_arrays_is_made_again():
    def then(values, comm):
        return bits(update(dict(values)))

    assert after_failure(2, [0], make, lambda values, comm: learn(values, 0, comm), then) == [
        plain_loop(1)
    ]


def test_a_donated_array_that_was_not_replaced_is_refused(tmp_path):
    def program(comm):
        with opened(tmp_path, comm) as run:
            values = run.track(values=make(comm))
            for _ in run.steps(1):
                update(values)

    assert "got an array that JAX has deleted" in refusal(2, program)


def test_one_pytree_under_two_names_comes_back_as_two(tmp_path):
    def aliased(comm):
        params = {"layers": [jnp.zeros(2)]}
        return {"params": params, "average": params}

    def step(values, number, comm):
        return {
            "params": jax.tree.map(lambda x: x + 2, values["params"]),
            "average": {"layers": [jnp.ones(2)]},
        }

    train(tmp_path, 1, aliased, step, 1)
    (values,) = train(tmp_path, 1, aliased, step, 1)
    assert (values["params"]["layers"][0][0], values["average"]["layers"][0][0]) == (2, 1)


def test_a_pytree_is_changed_only_if_the_program_changes_it(tmp_path):
    first = []

    def pytrees(comm):
        first.append({"new": {"w": jnp.zeros(1)}, "changed": {"w": jnp.zeros(1)}})
        return dict(first[-1])

    def step(values, number, comm):
        values["changed"]["w"] += 1
        return {"changed": values["changed"]} | ({} if number else {"new": {"w": jnp.ones(1)}})

    for total in (1, 2, 3):
        (values,) = train(tmp_path, 1, pytrees, step, total)
        assert (values["new"]["w"][0], first[-1]["new"]["w"][0], first[-1]["changed"]["w"][0]) == (
            1,
            0,
            total,
        )


def test_keys_and_parts_go_to_other_ranks(tmp_path):
    def spread(comm):
        key = jax.random.key(comm.rank, impl="rbg")
        return {
            "key": hpcai.per_rank(key),
            "part": hpcai.sharded(jnp.arange(6 // comm.size) + 10 * comm.rank),
        }

    saved = train(tmp_path, 2, spread, no_step, 1)
    resumed = train(tmp_path, 3, spread, no_step, 1)
    assert len({int(jax.random.bits(values["key"])) for values in saved + resumed}) == 5
    assert [values["part"].tolist() for values in resumed] == [[0, 1], [2, 10], [11, 12]]


def test_an_array_stays_committed_to_its_device():
    free = jnp.zeros(2)
    committed = jax.device_put(free, jax.devices()[0])
    results = [restored(x, jnp.ones(2)) for x in (None, free, committed)]
    assert [x.committed for x in results] == [False, False, True]


def test_a_deleted_array_or_key_is_refused():
    for x in (jnp.zeros(2), jax.random.key(0)):
        x.delete()
        with pytest.raises(hpcai.errors.UsageError, match="JAX has deleted"):
            restored(None, x)


def test_the_objects_of_the_libraries_tutorials_resume(tmp_path):
    nnx = pytest.importorskip("flax.nnx")
    equinox = pytest.importorskip("equinox")

    def make(comm):
        mlp = equinox.nn.MLP(2, 2, 4, 1, key=jax.random.key(0))
        return {"rngs": nnx.Rngs(0), "own": hpcai.per_rank(nnx.Rngs(1)), "mlp": mlp}

    def step(state, number, comm):
        noise = jax.random.normal(state["rngs"]()) + jax.random.normal(state["own"]())
        arrays, rest = equinox.partition(state["mlp"], equinox.is_array)
        return {"mlp": equinox.combine(jax.tree.map(lambda x: x + noise, arrays), rest)}

    train(tmp_path, 1, make, step, 1)
    resumed, whole = (train(folder, 1, make, step, 2)[0]["mlp"] for folder in (tmp_path, None))
    assert resumed(np.ones(2)).tolist() == whole(np.ones(2)).tolist()


def test_the_state_of_jaxs_own_adam_resumes(tmp_path):
    optimizers = pytest.importorskip("jax.example_libraries.optimizers")
    init, update, parameters = optimizers.adam(0.1)

    def weights_after(folder, total):
        with hpcai.Run(tmp_path / folder, hpcai.comm.threads.alone(), quiet=True) as run:
            state = run.track(state=init([jax.numpy.ones(2)]))
            for step in run.steps(total):
                state = run.track(state=update(step, parameters(state), state))
        return parameters(state)[0].tolist()

    assert weights_after("parts", 3) != weights_after("parts", 6) == weights_after("whole", 6)
