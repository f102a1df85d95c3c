"""What strategies/decentralized/test_replicas.py shares with other tests."""

import pytest

from hpcai.checkpoint import format, storage
from hpcai.errors import UsageError
from hpcai.train.options import parser
from tests.support.checkpoint.listing import newest_checkpoint


def opened(folder):
    path = newest_checkpoint(folder)
    return format.open_checkpoint(*storage.locate(str(path)))


def own(folder, name):
    """Return the replicas' own arrays of this name."""
    checkpoint = opened(folder)
    return [
        checkpoint.read_full(f"replica.{name}.{rank}", 0)
        for rank in range(checkpoint.copies(f"replica.{name}", 0))
    ]


def assert_refused(flags, words):
    """These options do not go together, and one line says so."""
    with pytest.raises(UsageError) as refused:
        parser.parse(flags.split())
    assert words in str(refused.value)
    assert "\n" not in str(refused.value)
