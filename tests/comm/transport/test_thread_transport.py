"""What ranks that are threads cannot do."""

import pytest

from hpcai.comm import threads
from hpcai.errors import UsageError


@pytest.mark.parametrize(
    "method, arguments",
    [
        ("revoke", ()),
        ("shrink", ()),
        ("grow", (1, [])),
        ("connect_all", ()),
        ("all_agree", (True,)),
    ],
)
def test_threads_neither_shrink_nor_grow(method, arguments):
    with pytest.raises(UsageError, match="threads end together; start the program with mpirun"):
        getattr(threads.alone().transport, method)(*arguments)
