"""The queue of a group: the order of its calls, their handles, callbacks and messages."""

import contextlib
import gc
import signal
import threading
import time
import weakref
from datetime import timedelta

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook  # noqa: E402
from torch.futures import collect_all  # noqa: E402

import hpcai.torch  # noqa: E402
from hpcai.errors import RankMismatch  # noqa: E402
from hpcai.torch.backend import background  # noqa: E402
from tests.support.collectives import in_place  # noqa: E402
from tests.support.pytorch import random_programs  # noqa: E402

pytestmark = pytest.mark.mpi(min_size=2)

LIMIT = timedelta(seconds=60)


@pytest.fixture(params=["as placed", "across nodes"])
def group(request, world):
    """The default group. On one node it queues a call only if a rank is late."""
    world.set_timeout(LIMIT)
    world.queue.overlaps |= request.param == "across nodes"
    return world


class Gate:
    """Makes all ranks but the first late, until that one opens it."""

    def __init__(self, group, name="gate"):
        self._store = group.get_group_store()
        self._name = name
        if dist.get_rank():
            self._store.wait([name], LIMIT)

    def open(self):
        self._store.set(self._name, "")


def random_groups(world, backend="hpcai"):
    """Return the whole job twice, and a part of it."""
    everybody = list(range(world.size()))
    parts = [everybody, everybody, everybody[-2:]]
    groups = [dist.new_group(members, LIMIT, backend) for members in parts]
    if backend == "hpcai":
        groups[0] = world
        for group in groups:
            if isinstance(group, type(world)):
                group.queue.overlaps |= world.queue.overlaps
    return list(zip(parts, groups, strict=True))


@pytest.mark.parametrize("seed", range(30))
def test_random_programs_give_the_sums_of_a_serial_computation(group, seed, monkeypatch):
    monkeypatch.setattr(background, "_warn_once", lambda *_: None)  # of chains, which are right
    assert random_programs.Program(seed, random_groups(group)).run(steps=60) == []


@pytest.mark.parametrize("seed", range(5))
def test_the_random_programs_are_right_over_gloo(world, gloo, seed):
    assert random_programs.Program(seed, random_groups(world, "gloo")).run(steps=60) == []
    dist.barrier(gloo)


def test_random_programs_notice_a_callback_that_overtakes(group, comm, monkeypatch):
    next_place = background.next_place
    monkeypatch.setattr(
        background, "next_place", lambda: -1 if background.within.completed else next_place()
    )
    groups = random_groups(group)
    programs = [random_programs.Program(seed, groups, ["all_reduce"]) for seed in range(5)]
    assert in_place(comm.allreduce, sum(len(program.run(steps=60)) for program in programs))


SPELLINGS = {
    "then": lambda futures, callback: futures[0].then(callback),
    "chain": lambda futures, callback: futures[0].then(lambda _: None).then(callback),
    "collect_all": lambda futures, callback: collect_all(futures).then(callback),
}


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_call_in_a_callback_follows_the_calls_made_before(group, comm, spelling, capfd):
    loss, count = torch.tensor([10.0]), torch.tensor([100.0])
    gate = Gate(group)
    futures = [dist.all_reduce(torch.ones(n), async_op=True).get_future() for n in (5, 7)]
    loss_work = dist.all_reduce(loss, async_op=True)
    if comm.rank:
        loss_work.wait()
    counted = SPELLINGS[spelling](futures, lambda _: dist.all_reduce(count))
    gate.open()
    counted.wait()
    assert (loss.item(), count.item()) == (10 * comm.size, 100 * comm.size)
    assert not capfd.readouterr().err


def test_a_callback_that_races_with_the_program_gets_a_warning(group, comm, monkeypatch):
    warnings = []
    monkeypatch.setattr(background, "_warn_once", lambda text, _: warnings.append(text))
    gate = Gate(group)
    first = dist.all_reduce(torch.ones(1), async_op=True).get_future()
    second = first.then(lambda _: dist.all_reduce(torch.ones(1)))
    if comm.rank:
        second.wait()
    third = dist.all_reduce(torch.ones(1), async_op=True)
    gate.open()
    second.wait()
    third.wait()
    assert warnings == [background.RACE_WARNING] * (comm.rank == 0)


WAITS = {
    "wait": lambda work, group: work.wait(),
    "barrier": lambda work, group: dist.barrier(group),
    "destroy": lambda work, group: dist.destroy_process_group(group),
}


@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_for_a_call_includes_its_callbacks(group, comm, wait):
    subgroup = random_groups(group)[1][1]
    x = torch.ones(1)
    gate = Gate(group)
    work = dist.all_reduce(x, group=subgroup, async_op=True)

    def sum_again(_):
        work.wait()
        time.sleep(0.02)
        dist.all_reduce(x, group=subgroup)

    work.get_future().then(sum_again)
    gate.open()
    WAITS[wait](work, subgroup)
    assert x.item() == comm.size**2


def test_a_new_group_does_not_wait_for_a_queued_call(group, comm):
    x = torch.ones(1)
    works = [] if comm.rank else [dist.all_reduce(x, async_op=True)]
    dist.barrier(dist.new_group(timeout=LIMIT))
    (work,) = works or [dist.all_reduce(x, async_op=True)]
    work.wait()
    assert x.item() == comm.size


def test_a_method_of_the_group_without_options_is_asynchronous(group, comm):
    if not hasattr(dist.AllToAllOptions(), "asyncOp"):
        pytest.skip("this PyTorch does not tell which calls are")
    gate = Gate(group)
    work = group.broadcast(x := torch.tensor([comm.rank]), 1)
    gate.open()
    work.wait()
    assert x.item() == 1


def test_the_queue_moves_on_while_a_callback_waits(group, comm):
    x, y = torch.ones(1), torch.ones(1)
    gate = Gate(group)
    first, second = (dist.all_reduce(z, async_op=True).get_future() for z in (x, y))
    both = first.then(lambda _: x + second.wait()[0])
    gate.open()
    assert both.wait().item() == 2 * comm.size


@pytest.mark.parametrize("is_subgroup", [False, True])
@pytest.mark.parametrize("length", [1, 1 << 16])
def test_a_message_passes_a_collective(group, comm, is_subgroup, length):
    stages = random_groups(group)[is_subgroup][1]
    result, activations = torch.zeros(1), torch.full([length], float(comm.rank == 0))
    if comm.rank == 1:
        dist.recv(activations, 0, stages)
        result += activations.sum()
    announced = dist.broadcast(result, 1, stages, async_op=True)
    if comm.rank == 0:
        dist.send(activations, 1, stages)
    announced.wait()
    assert result.item() == length


def test_a_call_follows_a_blocking_call_that_another_thread_is_in(group, comm):
    x, y = torch.ones(1), torch.full([1], 10.0)
    dist.all_reduce(x)  # the next one takes the kernels' short way
    gate = Gate(group)
    first = threading.Thread(target=dist.all_reduce, args=[x])
    first.start()
    while first.is_alive() and not comm.waiting_since:
        time.sleep(0.001)
    second = dist.all_reduce(y, async_op=True)
    gate.open()
    second.wait()
    first.join()
    assert (x.item(), y.item()) == (comm.size**2, 10 * comm.size)


def test_a_handle_is_complete_only_after_its_call(group, comm):
    gate = Gate(group)
    work = dist.all_reduce(x := torch.ones(1), async_op=True)
    future = work.get_future()
    before = work.is_completed(), work.is_success(), future.done()
    gate.open()
    assert comm.rank or before == (False, False, False)
    assert work.wait(LIMIT)
    assert (work.is_completed(), work.is_success(), work.exception()) == (True, True, None)
    assert work.result()[0] is future.value()[0] is x


def test_a_node_runs_a_call_at_once_if_the_others_come_to_a_blocking_one(world, comm, monkeypatch):
    if not comm.shares_memory:
        pytest.skip("needs one node")
    monkeypatch.setattr(background, "INLINE_WAIT_S", LIMIT.total_seconds())
    for blocking_rank in (None, 0, 1):
        work = dist.all_reduce(torch.ones(1), async_op=comm.rank != blocking_rank)
        assert not isinstance(work, background.BackgroundWork)


def test_a_late_rank_of_a_node_does_not_expose_an_input_that_is_cleared_too_early(world, comm):
    if not comm.shares_memory:
        pytest.skip("across nodes the manual says to wait first")
    gradient, own = torch.ones(comm.size), torch.zeros(1)
    gate = Gate(world)
    work = dist.reduce_scatter(own, list(gradient.split(1)), async_op=True)
    gradient.zero_()
    gate.open()
    work.wait()
    assert own.item() == comm.size


def test_ctrl_c_ends_the_wait_for_a_call_which_goes_on(group, comm):
    gate = Gate(group)
    work = dist.all_reduce(x := torch.ones(1), async_op=True)
    try:
        waits = [work.wait, dist.barrier, comm.barrier, dist.monitored_barrier]
        for wait in [] if comm.rank else [*waits, collect_all([work.get_future()]).wait]:
            main = threading.main_thread().ident
            threading.Timer(0.05, signal.pthread_kill, (main, signal.SIGINT)).start()
            with pytest.raises(KeyboardInterrupt):
                wait()
        if comm.rank == 0:
            with pytest.raises(RuntimeError, match="Ctrl-C"):
                work.get_future().value()
    finally:
        gate.open()
    work.wait()
    assert x.item() == comm.size


def power_sgd_gradients(group, lateness_s, bucket_mb):
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(32, 32) for _ in range(4)))
    model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=bucket_mb)
    state = powerSGD_hook.PowerSGDState(group, 2, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    for layer in net:  # a slow backward pass, in which calls end before the next bucket is ready
        layer.weight.register_hook(lambda _: time.sleep(lateness_s))
    for step in range(5):
        model.zero_grad()
        model(torch.arange(32.0).sin() * (step + dist.get_rank())).square().sum().backward()
    return [parameter.grad for parameter in net.parameters()]


@pytest.mark.filterwarnings("ignore")
def test_power_sgd_has_one_order_though_its_callbacks_make_calls(group, comm, monkeypatch):
    overlaps = group.queue.overlaps
    with monkeypatch.context() as serial:
        serial.setattr(background.CallQueue, "_is_anybody_late", lambda _: False)
        serial.setattr(group.queue, "overlaps", False)
        expected = power_sgd_gradients(group, 0, bucket_mb=0.004)
    assert group.queue.overlaps == overlaps
    monkeypatch.setattr(background, "INLINE_WAIT_IN_BACKWARD_S", 0)
    gradients = power_sgd_gradients(group, 0.005 * comm.rank, bucket_mb=0.004)
    torch.testing.assert_close(gradients, expected, rtol=0, atol=0)


def unequal_sum(x):
    dist.all_reduce(x[: 1 + dist.get_rank()])


def unequal_sum_by_handle(x, wait=lambda work: work.wait()):
    wait(dist.all_reduce(x[: 1 + dist.get_rank()], async_op=True))


def wait_for_future(work):
    with pytest.raises(RuntimeError, match="RankMismatch"):
        collect_all([work.get_future()]).wait()
    work.wait()


def long_message(x):
    if dist.get_rank() == 0:
        dist.send(x, 1)
    if dist.get_rank() == 1:
        dist.recv(x[:1], 0)
    raise RankMismatch


FAILURES = {
    "blocking": unequal_sum,
    "handle": unequal_sum_by_handle,
    "future": lambda x: unequal_sum_by_handle(x, wait_for_future),
    "next call": lambda x: unequal_sum_by_handle(x, lambda work: dist.barrier()),
    "all-to-all": lambda x: dist.all_to_all(
        [x[: 1 + dist.get_rank()]] * dist.get_world_size(),
        [x[: 1 + dist.get_rank()]] * dist.get_world_size(),
    ),
    "refused": lambda x: dist.all_to_all_single(x[:1], x, async_op=True),
    "message": long_message,
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failed_call_is_raised_once_and_keeps_no_tensors(group, failure):
    x = torch.ones(64)
    memory = weakref.ref(x.untyped_storage())
    gc.disable()
    try:
        try:
            FAILURES[failure](x)
        except RuntimeError:
            del x
        dist.barrier()
        background.wait_for_submitted()
        assert memory() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("compress", [None, "none", "int8"])
def test_a_call_that_fails_in_the_backward_pass_is_an_error_of_ddp(group, comm, compress):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    if compress:
        hpcai.torch.hook(model, compress)
    loss = model(torch.ones(64)).sum()
    with pytest.raises(RuntimeError, match="ranks disagree"):
        dist.all_reduce(torch.ones(3)) if comm.rank else loss.backward()
    with contextlib.suppress(RankMismatch):
        background.wait_for_submitted()


def test_the_input_of_a_reduce_scatter_may_be_cleared_before_the_wait(group):
    gate = Gate(group, "cleared input")
    x, own = torch.ones(group.size()), torch.zeros(1)
    first = dist.all_reduce(torch.ones(1), async_op=True)
    work = dist.reduce_scatter(own, list(x.split(1)), async_op=True)
    x.zero_()
    gate.open()
    first.wait()
    work.wait()
    assert own == group.size()
