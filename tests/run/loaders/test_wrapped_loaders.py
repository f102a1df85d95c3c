"""A wrapper of a DataLoader that counts its own epochs resumes in the undisturbed order."""

import contextlib
import signal

import pytest

import hpcai
from hpcai.comm import threads
from tests.support.run.loops import start

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.slow


class CountsAtTheEnd:
    def __init__(self, *loaders):
        self._loaders = loaders
        self._count = 0

    def __iter__(self):
        for loader in self._loaders:
            if hasattr(loader.sampler, "set_epoch"):
                loader.sampler.set_epoch(self._count)
        yield from map(torch.cat, zip(*self._loaders, strict=True))
        self._count += 1


class Prefetching:
    def __init__(self, loader):
        self._loader = loader

    def __iter__(self):
        return iter(list(self._loader))


class TwoPasses(Prefetching):
    def __iter__(self):
        for _ in range(2):
            yield torch.cat(list(self._loader))

    def set_epoch(self, epoch, total):
        raise AssertionError("only the program may call it")


def by_fabric(new_loader):
    fabric = pytest.importorskip("lightning").Fabric(accelerator="cpu")
    return fabric.setup_dataloaders(new_loader())


WRAPPERS = {
    "fabric": by_fabric,
    "two loaders": lambda new_loader: CountsAtTheEnd(new_loader(), new_loader()),
    "two passes": lambda new_loader: TwoPasses(CountsAtTheEnd(new_loader())),
    "nested": lambda new_loader: Prefetching(CountsAtTheEnd(new_loader())),
}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("order", ["distributed", "shuffle", "generator"])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_each_epoch_has_its_own_order_also_after_a_resume(tmp_path, wrapper, order):
    if wrapper == "two passes" and order != "distributed":
        pytest.skip("a shuffle within the epoch draws from the program's generator")
    data = torch.arange(12)

    def new_loader():
        how = {
            "distributed": {"sampler": torch.utils.data.DistributedSampler(data, 1, 0)},
            "shuffle": {"shuffle": True},
            "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
        }
        return torch.utils.data.DataLoader(data, 6, **how[order])

    def train(name, seen, signal_step=None):
        torch.manual_seed(0)
        loader = WRAPPERS[wrapper](new_loader)
        new_run = hpcai.Run(tmp_path / name, comm=threads.alone(), quiet=True)
        with contextlib.suppress(hpcai.Preempted), new_run as run:
            total = run.track(total=torch.zeros(1))
            for _ in run.epochs(3):
                for x in run.batches(loader, data="own"):
                    total += 1
                    seen.append(x.tolist())
                    if len(seen) == signal_step:
                        signal.raise_signal(signal.SIGUSR1)
        return seen

    whole = train("whole", [])
    assert len(set(map(tuple, whole))) == 6
    for step in (2, 3):
        before = train(f"{step}", [], step)
        assert len(before) < len(whole)
        assert train(f"{step}", before) == whole


class Windows:
    def __len__(self):
        return 2

    def __getitem__(self, index):
        return torch.randint(10**9, ())


@pytest.mark.promise
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("wrap", [Prefetching, lambda loader: loader], ids=["wrapped", "bare"])
def test_persistent_workers_draw_their_ranks_own_numbers_after_a_resume(tmp_path, wrap):
    """A run stands for each rank, since ranks that are threads would share the generators."""

    def drawn(rank):
        def body(run, make):
            torch.manual_seed(rank)
            loader = torch.utils.data.DataLoader(Windows(), num_workers=1, persistent_workers=True)
            for _ in run.epochs(3):
                for batch in run.batches(wrap(loader), data="own"):
                    make(batch.item())

        return [start(tmp_path / str(rank), body, leave_at=step) for step in (1, 3, None)][-1]

    assert len({*drawn(0), *drawn(1)}) == 12
