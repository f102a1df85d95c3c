"""No option is ignored in combination with another: leaving out either of the two gives clearly
different parameters.
"""

import itertools

import numpy as np
import pytest

import hpcai
from hpcai.errors import UsageError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

MLP = {
    "model": "mlp",
    "data": "digits",
    "hidden": (12, 8),
    "steps": 9,
    "batch": 200,
    "optimizer": "momentum",
}
GPT = {
    "model": "gpt",
    "layers": 1,
    "width": 16,
    "heads": 2,
    "context": 8,
    "steps": 5,
    "batch": 16,
    "lr": 0.05,
}

TOGETHER = {
    "training": (
        MLP,
        {
            "class_weights": {"class_weights": (0.1, *[1] * 8, 9)},
            "clip_norm": {"clip_norm": 0.05},
            "compress": {"compress": "topk:0.1", "compress_smallest": 1},
            "lr_schedule": {"lr_schedule": "step", "lr_decay_steps": 4},
            "lr_warmup_steps": {"lr_warmup_steps": 3},
            "momentum": {"momentum": 0.5},
            "prune": {"prune": 0.5, "prune_end": 6},
            "quantize": {"quantize": "int4"},
            "strategy": {"strategy": "diloco:3"},
            "validation": {"validation": 0.4},
            "weight_decay": {"weight_decay": 0.5},
        },
    ),
    "rounds": (
        MLP | {"strategy": "diloco:4", "delay": 1, "steps": 13},
        {
            "alpha": {"alpha": 0.0},
            "compress": {"compress": "int4", "compress_smallest": 1},
            "delay": {"delay": 3},
            "fragments": {"fragments": 2},
            "outer_lr": {"outer_lr": 0.3},
            "outer_momentum": {"outer_momentum": 0.1},
            "strategy_warmup_steps": {"strategy_warmup_steps": 2},
        },
    ),
    "pruning": (
        MLP | {"prune": 0.5, "prune_end": 8, "lr": 0.1},
        {
            "prune_arrays": {"prune_arrays": ("linear1.weight", "linear3.weight")},
            "prune_begin": {"prune_begin": 3},
            "prune_importance": {"prune_importance": "movement"},
            "prune_ranking": {"prune_ranking": "layer"},
        },
    ),
    "compression": (
        MLP | {"compress": "topk:0.1", "compress_smallest": 1},
        {
            "compress_layers": {"compress_layers": (("linear2.*", "none"),)},
            "compress_warmup_steps": {"compress_warmup_steps": 4},
            "no_error_feedback": {"no_error_feedback": True},
        },
    ),
    "gpt": (
        GPT,
        {
            "dropout": {"dropout": 0.5},
            "gelu": {"gelu": "tanh"},
            "norm": {"norm": "rms"},
            "seed": {"seed": 1},
            "tied": {"tied": True},
        },
    ),
}
"""Options that all have, and those of which each two are tried together."""

REFUSED = {("prune", "strategy"): "--prune .* needs --strategy sync"}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Parameters by the names of the options."""
    folder = tmp_path_factory.mktemp("runs")
    known = {}
    (folder / "text").write_bytes(bytes(np.random.default_rng(0).integers(97, 105, 900, np.uint8)))

    def trained(world, *names):
        if (world, *names) not in known:
            common, each = TOGETHER[world]
            options = common | {key: value for name in names for key, value in each[name].items()}
            options |= {"data": f"text:{folder / 'text'}"} if world == "gpt" else {}
            run_dir = str(folder / "-".join((world, *names)))
            run = hpcai.run_threads(
                2, lambda comm: hpcai.fit(comm=comm, run_dir=run_dir, checkpoint_steps=0, **options)
            )[0]
            known[(world, *names)] = run.parameters
        return known[(world, *names)]

    return trained


@pytest.mark.parametrize(
    ("world", "names"),
    [
        pytest.param(world, names, id="+".join((world, *names)))
        for world, (_, each) in TOGETHER.items()
        for names in itertools.combinations(each, 2)
    ],
)
def test_two_options_have_the_effect_of_both(trained, world, names):
    if names in REFUSED:
        with pytest.raises(UsageError, match=REFUSED[names]):
            trained(world, *names)
        return
    both = trained(world, *names)
    for name in names:
        single = trained(world, name)
        if single.keys() == both.keys():
            off = sum(np.linalg.norm(both[key] - single[key]) for key in single)
            assert off > 1e-5 * sum(np.linalg.norm(array) for array in single.values()), (
                f"only {name} counts"
            )
