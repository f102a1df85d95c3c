"""What the tests of --elastic compare with."""

import pytest

from tests.support.train.loop import options, train
from tests.train.elastic.runs import FLAGS, parameters


@pytest.fixture(scope="session")
def undisturbed(tmp_path_factory):
    """The parameters of a run that nothing happens to."""
    folder = tmp_path_factory.mktemp("undisturbed")
    train(4, options(folder, *FLAGS))
    return parameters(folder / "run")
