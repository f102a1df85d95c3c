"""Parameters of which every rank keeps a share, as layers see them."""

from hpcai.comm import threads
from tests.support.train.loop import options
from tests.support.train.planned import load, new_replica


def test_gathered_parameters_are_those_of_every_layer(tmp_path):
    def weights(comm, zero):
        chosen = options(tmp_path, "--hidden", "24", "--zero", zero)
        replica = new_replica(chosen, load(chosen, comm), comm)
        assert len(replica.weights) == len(replica.model.layers)
        return [
            {name: array.tolist() for name, array in layer.items()} for layer in replica.weights
        ]

    (expected,) = threads.run(1, lambda comm: weights(comm, "0"))
    assert any(expected)
    assert threads.run(2, lambda comm: weights(comm, "3")) == [expected, expected]
