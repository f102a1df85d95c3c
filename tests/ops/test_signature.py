"""Every public operation refuses what it does not take: found by introspection, so that an
operation without a case here fails.
"""

import importlib
import inspect
import pkgutil

import numpy as np
import pytest

import hpcai.ops
from hpcai import ops
from hpcai.ops import integers, products
from hpcai.ops.signature import takes
from tests.support import device as devices
from tests.support.guarded import assert_checked
from tests.support.ops.signature import (
    CASES,
    f,
    i,
    operation,
)

LIMITS = {
    "sparse_steps_into": {"rows": 3},
    "gather_into": {"index": 5},
    "softmax_cross_entropy_into": {"labels": 4},
    "weighted_softmax_cross_entropy_into": {"labels": 4},
    "max_pool_backward_into": {"winner": 4},
    "scatter_add_into": {"index": 9},
    "scatter_zero_into": {"index": 9},
    "gather_rows_into": {"index": 5},
    "scatter_add_rows_into": {"index": 5},
    "scatter_zero_rows_into": {"index": 5},
}
NO_ARRAYS = {
    "is_native",
    "lanes",
    "remedy",
    "block_count",
    "packed_int8",
    "packed_int4",
    "BLOCK",
}


def test_every_public_operation_has_a_signature_and_a_case():
    public = {
        *ops.__all__,
        *(name for name in vars(integers) if name.endswith("_into")),
    } - NO_ARRAYS
    assert public == {name.split()[0] for name in CASES}
    for name in public:
        arrays = {
            p
            for p, passed in inspect.signature(operation(name)).parameters.items()
            if "Array" in str(passed.annotation)
        }
        assert arrays == {rule.name for rule in operation(name).rules}, name
        annotated = inspect.signature(operation(name)).parameters.values()
        assert all(passed.annotation is not inspect.Parameter.empty for passed in annotated), (
            f"{name}: a scalar is not declared"
        )


@pytest.mark.slow
def test_no_operation_of_the_package_is_unchecked():
    devices.library("cupy")  # which gpu/dispatch.py imports
    for module in pkgutil.iter_modules(hpcai.ops.__path__):
        if "reference" in module.name or "launches" in module.name:
            continue
        for name, value in vars(importlib.import_module(f"hpcai.ops.{module.name}")).items():
            if name.endswith("_into") and not name.startswith("_") and name != "fold_ranks_into":
                assert hasattr(value, "rules"), f"{module.name}.{name}"


def test_the_last_arguments_may_be_left_out_if_they_have_defaults():
    tokens = i(2, 3, 2)
    table = f(5, 4)
    for passed, expected in (
        ((), table[tokens]),
        ((2,), table[tokens - 2]),
        ((2, f(1, 4) * 0), table[tokens - 2]),
    ):
        np.testing.assert_array_equal(ops.embed_into(f(3, 4), tokens, table, *passed), expected)
    with pytest.raises(TypeError, match="'table'"):
        ops.embed_into(f(3, 4), tokens)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_invalid_arguments_are_refused(name):
    arrays, scalars, right = CASES[name]
    call = operation(name.split()[0])
    names = list(inspect.signature(call).parameters)

    def by_name(**passed):
        more = (
            scalars
            if isinstance(scalars, dict)
            else dict(
                zip(
                    [parameter for parameter in names if parameter not in arrays],
                    scalars,
                    strict=False,
                )
            )
        )
        return call(**passed, **more)

    writes = [rule.name for rule in call.rules if rule.written and rule.name in arrays]
    before = {key: x.copy() for key, x in arrays.items()}
    by_name(**before)
    changed = {key for key, x in arrays.items() if x.tobytes() != before[key].tobytes()}
    assert changed <= set(writes), (
        f"{name} writes {changed - set(writes)}, which it does not declare"
    )
    inputs = [rule for rule in call.rules if not rule.written]
    right = [*right, *((rule.name, "not contiguous") for rule in inputs if rule.strided)]
    limits = LIMITS.get(name.split()[0], {})
    assert assert_checked(by_name, arrays, writes=writes, limits=limits, right=right) > 5


def test_a_new_operation_needs_no_entry_in_the_package(monkeypatch):
    @takes(x="T n", writes="x")
    def halve_into(x):
        x /= 2

    monkeypatch.setattr(products, "halve_into", halve_into, raising=False)
    try:
        assert ops.halve_into is halve_into
    finally:
        vars(ops).pop("halve_into", None)
    with pytest.raises(AttributeError, match="no attribute 'nothing_into'"):
        _ = ops.nothing_into
