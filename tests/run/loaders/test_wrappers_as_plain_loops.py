"""What a wrapper does in a plain loop, it may also do in `run.batches`."""

import pytest

from tests.support.run.loops import start

torch = pytest.importorskip("torch")

DataLoader = torch.utils.data.DataLoader

pytestmark = pytest.mark.slow


class Caching:
    """Reads its loader only in the first pass."""

    def __init__(self, cache):
        self.loader = DataLoader(range(3))
        self.cache = cache
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        if self.passes > 1:
            yield from self.cache
            return
        self.cache = []
        for batch in self.loader:
            self.cache.append(batch.item())
            yield batch.item()


@pytest.mark.parametrize("cache", [[], None], ids=["empty", "none"])
def test_a_wrapper_that_fills_a_cache_in_its_first_pass_resumes(tmp_path, cache):
    def body(run, make):
        wrapper = Caching(cache)
        for _ in run.epochs(4):
            for batch in run.batches(wrapper, data="own"):
                make(batch)

    assert start(tmp_path, body, leave_at=4) == [0, 1, 2, 0, 1]
    assert start(tmp_path, body) == [0, 1, 2] * 4


def test_cloudpickle_takes_a_scripts_dataset_during_the_run():
    """As joblib, Dask and Ray do. It pickles the class too, whose methods `Run` has wrapped."""
    cloudpickle = pytest.importorskip("cloudpickle")

    class Stages:
        epoch = 0

        def set_epoch(self, epoch):
            self.epoch = epoch

        def __len__(self):
            return 1

        def __getitem__(self, index):
            return self.epoch

    class Wrapper:
        def __init__(self):
            self.loader = DataLoader(Stages())

        def __iter__(self):
            return iter(self.loader)

    def body(run, make):
        wrapper = Wrapper()
        for _ in run.batches(wrapper, 3, data="own"):
            make(b"Stages" in cloudpickle.dumps(wrapper.loader.dataset))

    assert start(None, body) == [True] * 3
