import numpy as np
import pytest

from hpcai.comm import Communicator, threads
from hpcai.compress import dynamiq, random_k, top_k
from hpcai.errors import UsageError
from hpcai.reduce.reducers.codec_table import by_name, codec_by_name, is_builtin
from hpcai.reduce.reducers.combine import by_gather, by_scatter, by_sum, error_feedback, exact
from hpcai.reduce.reducers.integer_sum import integer_sum
from hpcai.reduce.reducers.reproducible import reproducible


@pytest.mark.parametrize(
    "name, ranks, like",
    [
        ("none", 4, exact()),
        ("reproducible", 4, reproducible()),
        ("int8sum", 4, integer_sum()),
        ("dynamiq:5", 1, by_gather(dynamiq(5))),
        ("dynamiq:5", 2, by_gather(dynamiq(5))),
        ("dynamiq:5", 3, by_scatter(dynamiq(5))),
        ("topk:0.1", 2, by_gather(top_k(0.1))),
        ("topk:0.1", 8, by_gather(top_k(0.1))),
        ("randomk:0.1", 2, by_sum(random_k(0.1))),
        ("randomk:0.1", 8, by_sum(random_k(0.1))),
    ],
)
def test_a_name_is_the_reducer_that_is_cheapest_for_so_many_ranks(name, ranks, like):
    reducer = by_name(name, ranks, feedback=False)
    assert reducer.name == like.name
    assert reducer.reduce.__qualname__ == like.reduce.__qualname__
    if name not in ("none", "reproducible"):
        assert by_name(name, ranks).name == error_feedback(like).name


@pytest.mark.parametrize("name", ["bf16", "fp16", "fp8", "int8", "int4", "sign", "topk:0.1"])
def test_only_a_wire_format_is_one_call_of_the_kernels(monkeypatch, name):
    made = []
    mean = Communicator.compressed_mean

    def counting(comm, *arguments):
        made.append(comm.rank)
        return mean(comm, *arguments)

    def program(comm):
        reducer = by_name(name, comm.size)
        x = np.full(4096, comm.rank, np.float32)
        reducer.reduce(x, comm, reducer.init(x))

    monkeypatch.setattr(Communicator, "compressed_mean", counting)
    threads.run(2, program)
    assert sorted(made) == ([] if name.startswith("topk") else [0, 1])


@pytest.mark.parametrize("base", ["topk", "randomk", "powersgd", "dynamiq", "int8", "int9"])
def test_a_wrong_argument_is_refused(base):
    assert is_builtin(f"{base}:1") == (base != "int9")
    for argument in ("0", "1.5", "x"):
        with pytest.raises(UsageError, match=f"--compress.*expected .*got '{base}:{argument}'"):
            by_name(f"{base}:{argument}", 2)


def test_only_choices_that_encode_on_one_rank_have_a_codec():
    for name in ("fp16", "topk:0.5", "randomk:0.5", "dynamiq:5"):
        assert codec_by_name(name.removesuffix(":5")).name == name
    assert [codec_by_name(name) for name in ("none", "int8sr", "powersgd:2")] == [None] * 3
