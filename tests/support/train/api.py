"""What train/test_api.py shares with other tests."""

import hpcai
from hpcai.comm import threads
from tests.train import mine


def trained(tmp_path, ranks=2, model="softmax", data=mine.points, run="run", **options):
    """What all ranks have."""
    chosen = {"run_dir": tmp_path / run, "steps": 30, "batch": 32, "lr": 0.05} | options
    return threads.run(ranks, lambda comm: hpcai.fit(model, data, comm, **chosen))
