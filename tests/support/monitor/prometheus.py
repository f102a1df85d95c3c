"""What monitor/test_prometheus.py shares with other tests."""

import re

import pytest

pytest.importorskip("prometheus_client")

ABOUT = {"step": 100, "ranks": 4, "options": {"mesh": "dp=4", "zero": 0}}

LINE = re.compile(r"hpcai_train_(\w+)\{(.*)\} (\S+)")


def numbers(text):
    """Numbers by name and the values of labels other than `run`."""
    samples = {}
    for name, labels, value in LINE.findall(text):
        samples[
            " ".join(
                [
                    name,
                    *(label for key, label in re.findall(r'(\w+)="(.*?)"', labels) if key != "run"),
                ]
            )
        ] = float(value)
    return samples
