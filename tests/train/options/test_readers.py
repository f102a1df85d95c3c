"""Readers keep the values of options whole."""

from hpcai.train.options import readers


def test_every_signal_is_read_in_each_spelling():
    for name in readers.known_signals():
        assert readers.signal_names(f"{name},SIG{name}, sig{name.lower()}") == (name,) * 3
