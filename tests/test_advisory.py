"""The law that code which only serves a warning never raises, and never changes a result."""

import collections
import functools
import importlib
import inspect
import itertools
import logging
import random
import threading
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.common import log
from hpcai.run.tracked import unsaved
from tests.run.conftest import resumes_are_asked_for  # noqa: F401
from tests.support.run.loops import start
from tests.support.run.ranks import on_ranks

ROOT = Path(hpcai.__file__).parent
X = np.linspace(0, 1, 64, dtype=np.float32).reshape(16, 4)

UNREACHED = {
    *("start", "transports", "tell", "call_in_memory", "_log_codec"),  # these need HPCAI_LOG
    *("_warn_within_accumulation", "warning", "_warn_of_rise"),
    *("_warn", "tensors", "versions", "untested", "say", "_write_line", "fitting_job"),
    *("probe", "describe", "sign"),
    *("_digest", "_digests_of_state"),  # need a rebound variable, and an untracked optimizer
    *("digests", "_text_of", "warn_of_changes"),  # need a model with arrays that are not saved
    "report",  # of a straggler, at the exit of `hpcai torch`
    "program_warnings",  # of `hpcai submit`
    *("_hear", "_poll_others", "_look_from_outside", "_cure_for_no_gpu"),  # of `hpcai torch`
    "_note_missing_gpus",  # needs a GPU
}
"""The guarded functions that no program here reaches. Most need a launcher, accelerate or a scan."""


def fail(*args, **kwargs):
    raise KeyError("planted")


def functions_of(module):
    """Yield the owner, the name and the value of a module's functions and methods."""
    for owner in (module, *filter(inspect.isclass, vars(module).values())):
        for name, value in vars(owner).items():
            if inspect.isfunction(value) and value.__module__ == module.__name__:
                yield owner, name, value


def guarded_cell(function):
    """Return the cell in which `advisory` keeps its function; None for an unguarded one."""
    if function.__code__ is not log.advisory()(fail).__code__:
        return None
    return function.__closure__[function.__code__.co_freevars.index("function")]


def guarded_functions():
    for path in sorted(ROOT.rglob("*.py")):
        if "@advisory(" in path.read_text():
            name = ".".join(path.relative_to(ROOT.parent).with_suffix("").parts)
            for _, _, function in functions_of(importlib.import_module(name)):
                if guarded_cell(function):
                    yield function


class Faults:
    """Wraps all code for warnings. The function `planted` fails on rank 0, and only there."""

    def __init__(self, monkeypatch):
        self.planted = None
        self.reached = {}
        self.collective = set()
        self.local = threading.local()
        self.guarded = set()
        for function in guarded_functions():
            cell = guarded_cell(function)
            self.guarded.add(cell.cell_contents)
            monkeypatch.setattr(cell, "cell_contents", self.wrap(cell.cell_contents))
        for owner, name, function in functions_of(unsaved):
            if not guarded_cell(function):
                monkeypatch.setattr(owner, name, self.wrap(function))

    def wrap(self, function):
        def call(*args, **kwargs):
            comm = self.local.comm
            if comm.rank == 0:
                self.reached.setdefault(function, self.local.program)
                if function is self.planted:
                    fail()
            before = comm.calls
            result = function(*args, **kwargs)
            if comm.calls != before:
                self.collective.add(function)
            return result

        def generate(*args, **kwargs):
            yield from call(*args, **kwargs)

        return functools.wraps(function)(
            generate if inspect.isgeneratorfunction(function) else call
        )


def with_epochs(folder, begin):
    """Train with all that draws a warning, and resume within an epoch."""
    import torch

    def body(run, make):
        begin(run.comm)
        model = torch.nn.Linear(1, 1)
        torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
        model.constant = torch.ones(2)
        scheduler = torch.optim.lr_scheduler.StepLR(torch.optim.SGD(model.parameters()), 1)
        rng = np.random.default_rng(0)
        ema = [np.zeros(2)]
        loader = torch.utils.data.DataLoader(range(4), 2)
        total = run.track(model=hpcai.per_rank(model, "mean"), total=0.0)[1]
        for _ in run.epochs(2):
            total = run.track(total=total + 1)
            for batch in run.batches(loader, data="shared"):
                make([batch.tolist()[0] - run.comm.rank, run["total"]])
                ema[0] += rng.random() + scheduler.last_epoch

    start(folder, body, ranks=2, leave_at=2)
    return start(folder, body, ranks=2)


def with_plain_loops(folder, begin):
    def body(run, make):
        begin(run.comm)
        for number in run.steps(2):
            make(number)
            if run.comm.rank == 0:
                random.random()
        for batch in run.batches([[1], [2]], data="own"):
            make(batch)

    start(folder, body, ranks=2, leave_at=0)
    return start(folder, body, ranks=2)


def with_fit(folder, begin):
    def train(comm, run_dir, weights):
        begin(comm)
        options = {"steps": 1, "batch": 8, "hidden": (2,), "run_dir": run_dir, "weights": weights}
        return hpcai.fit("mlp", (X, X[:, :1]), comm, **options).summary["test_loss"]

    base = folder.with_name("base")
    if not base.exists():
        on_ranks(1, train, base, None)
    return on_ranks(2, train, folder, str(base))


def with_fields(folder, begin):
    xarray = pytest.importorskip("xarray")
    data = xarray.Dataset({"x": (("case", "time"), X), "y": (("case", "time"), -X)})

    def train(comm):
        begin(comm)
        return hpcai.fit("softmax", data, comm, steps=1, run_dir=folder).summary["test_loss"]

    return on_ranks(2, train)


@pytest.mark.slow
def test_a_failure_in_any_code_for_warnings_changes_no_result(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    faults = Faults(monkeypatch)
    folders = (tmp_path / str(number) for number in itertools.count())

    def result_of(program):
        return program(next(folders), lambda comm: vars(faults.local).update(locals_of(comm)))

    def locals_of(comm):
        return {"comm": comm, "program": program}

    expected = {}
    for program in (with_plain_loops, with_epochs, with_fit, with_fields):
        expected[program] = result_of(program)
    assert not faults.collective
    unreached = faults.guarded - faults.reached.keys()
    assert {function.__name__ for function in unreached} <= UNREACHED
    for function, program in list(faults.reached.items()):
        faults.planted = function
        assert result_of(program) == expected[program], function


def test_a_skipped_check_is_logged_and_an_interrupt_passes(monkeypatch):
    records = []
    logger = logging.getLogger("hpcai.advisory")
    monkeypatch.setattr(logger, "isEnabledFor", lambda level: True)
    monkeypatch.setattr(logger, "handle", records.append)
    assert log.advisory(list)(fail)() == []
    assert [(one.levelname, one.exc_info[0]) for one in records] == [("DEBUG", KeyError)]

    def interrupt():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        log.advisory()(interrupt)()


def test_a_failing_filter_of_the_program_does_not_raise(monkeypatch):
    monkeypatch.setattr(logging.getLogger("hpcai"), "filters", [fail])
    log.warn("anything")


class Hostile:
    """All its methods fail."""

    __slots__ = ()
    __eq__ = __len__ = __repr__ = __bool__ = __iter__ = __call__ = __getattr__ = fail
    __class__ = property(fail)
    state_dict = fail


def odd_values():
    import torch

    cycle = []
    cycle.append(cycle)
    makers = [
        lambda: torch.eye(2).to_sparse(),
        lambda: torch.eye(2).to_sparse_csr(),
        lambda: torch.nested.nested_tensor([torch.ones(1), torch.ones(2)], layout=torch.jagged),
        lambda: torch.ones(2, device="meta"),
        lambda: torch.quantize_per_tensor(torch.ones(2), 0.1, 0, torch.qint8),
        lambda: torch.ones(2, dtype=torch.bfloat16),
        lambda: np.array([None, 1]),
        lambda: np.zeros(2, [("a", object)]),
        *([lambda: torch.ones(2).to_mkldnn()] * torch.backends.mkldnn.is_available()),
    ]
    return [make() for make in makers], [Hostile(), cycle, 10**5000, (n for n in range(3))]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_odd_batches_variables_and_attributes_train_and_resume(tmp_path, capsys):
    torch = pytest.importorskip("torch")
    tensors, objects = odd_values()

    def body(run, make, odd):
        model = torch.nn.Module()
        vars(model)["odd"] = odd
        run.track(model=model)
        self, ema, shadow = odd, [odd], [np.zeros(1)]  # noqa: F841
        for batch in run.batches([(n, odd) for n in range(3)], data="own"):
            shadow[0] += 1
            make(batch[0])

    for number, odd in enumerate(tensors + objects):
        start(tmp_path / str(number), lambda *args, odd=odd: body(*args, odd), leave_at=0)
        made = start(tmp_path / str(number), lambda *args, odd=odd: body(*args, odd))
        assert made == [0, 1, 2], number
        assert "No checkpoint holds shadow" in capsys.readouterr().err, number
    assert [*objects[-1]] == [0, 1, 2]

    def over_epochs(run, make):
        for _ in run.epochs(tensors):
            make(run.epoch)

    start(tmp_path / "epochs", over_epochs, leave_at=1)
    assert start(tmp_path / "epochs", over_epochs) == [*range(len(tensors))]


@pytest.mark.slow
def test_ranks_divide_a_data_set_of_sparse_tensors(tmp_path):
    torch = pytest.importorskip("torch")
    graphs = [torch.eye(2).to_sparse()] * 4

    def body(run, make):
        for batch in run.batches(torch.utils.data.DataLoader(graphs, 2, collate_fn=list)):
            make(len(batch))

    assert start(tmp_path, body, ranks=2) == [1, 1]


@pytest.mark.parametrize("base", [list, dict, collections.UserDict])
def test_no_warning_reads_a_lazy_container(tmp_path, base):
    reads = []

    class Lazy(base):
        def __getitem__(self, key):
            reads.append(key)
            return super().__getitem__(key)

        def __iter__(self):
            reads.append("all")
            return super().__iter__()

        def values(self):
            return [self[key] for key in self]

    def body(run, make):
        ema = Lazy({"x": np.ones(1)})
        for _ in run.batches(Lazy([ema] * 2) if base is list else [ema] * 2, data="own"):
            make(len(reads))

    assert start(tmp_path, body) == [base is list] * 2


def test_a_length_that_fails_is_unknown(tmp_path):
    class Stream:
        __len__ = fail

        def __iter__(self):
            return iter("ab")

    def body(run, make):
        for batch in run.batches(Stream(), data="own"):
            make(batch)

    assert start(tmp_path, body) == ["a", "b"]


@pytest.mark.slow
def test_a_resume_calls_state_dict_equally_often_on_all_ranks(tmp_path):
    torch = pytest.importorskip("torch")
    calls = collections.Counter()

    def body(run, make):
        model = torch.nn.Module()
        model.constant = torch.ones(1)
        model.register_state_dict_pre_hook(lambda *_: calls.update([run.comm.rank]))
        run.track(model=model)
        for number in run.steps(2):
            make(number)

    start(tmp_path, body, ranks=2, leave_at=0)
    start(tmp_path, body, ranks=2)
    assert calls[0] == calls[1]
