"""Elastic training's state and sampler. `test_elastic.py` loses ranks."""

import pytest

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("horovod")]

import hpcai.torch.horovod as hvd  # noqa: E402


def state_of(**parts):
    """A state with other values on each rank."""
    torch.manual_seed(hvd.rank())
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1 * (hvd.rank() + 1), momentum=0.9)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    return hvd.elastic.TorchState(model, optimizer, schedule=schedule, epoch=hvd.rank(), **parts)


def values(state):
    return str(
        [
            state.model.state_dict(),
            state.optimizer.state_dict(),
            state.schedule.state_dict(),
            state.epoch,
        ]
    )


def step(state):
    state.model(torch.ones(1, 3)).sum().backward()
    state.optimizer.step()
    state.schedule.step()
    state.epoch += 1


def test_a_state_goes_back_to_its_commit():
    state = state_of()
    model = state.model
    first = values(state)
    step(state)
    state.restore()
    assert values(state) == first
    step(state)
    state.commit()
    committed = values(state)
    step(state)
    step(state)
    state.restore()
    assert values(state) == committed != first
    state.restore()
    assert values(state) == committed
    assert state.model is model


def test_ranks_begin_alike():
    state = state_of()
    step(state)
    state.epoch += 10
    before = values(state)

    @hvd.elastic.run
    def train(state, more, last=0):
        assert (more, last) == (1, 2)
        return values(state)

    by_rank = hvd.allgather_object(train(state, 1, last=2))
    assert set(by_rank) == {hvd.broadcast_object(before)}
    step(state)
    state.restore()
    assert values(state) == by_rank[0]


@pytest.mark.parametrize("shuffle", [True, False])
def test_a_sampler_divides_the_remaining_samples(shuffle):
    size = hvd.size()
    rank = hvd.rank()
    sampler = hvd.elastic.ElasticSampler(range(50), shuffle=shuffle)
    whole = hvd.allgather_object(list(sampler))
    assert set().union(*whole) == set(range(50))
    assert {len(indices) for indices in whole} == {len(sampler)} == {-(-50 // size)}
    state = hvd.elastic.TorchState(sampler=sampler)
    for batch in range(2):
        sampler.record_batch(batch, 4)
    state.commit()
    state.restore()
    left = hvd.allgather_object(list(sampler))
    done = {i for indices in whole for i in indices[:8]}
    assert set().union(*left) == set(range(50)) - done
    sampler.set_epoch(1)
    again = hvd.allgather_object(list(sampler))
    assert set().union(*again) == set(range(50))
    assert (again != whole) == shuffle
    sampler.record_indices(range(50 - rank))
    state.commit()
    state.restore()
    assert list(sampler) == []


def test_steps_after_a_restore_leave_the_commit_as_it_was():
    state = state_of(losses=[])
    for keep in (state.commit, state.sync):
        step(state)
        keep()
        committed = values(state)
        for _ in range(2):
            step(state)
            state.losses.append(1.0)
            state.restore()
            assert (values(state), state.losses) == (committed, [])


@pytest.mark.parametrize("skip_sync", [False, True])
def test_an_interrupt_starts_the_function_again_with_the_present_state(skip_sync):
    state = state_of()
    resets = []
    state.register_reset_callbacks([lambda: resets.append(state.epoch)])

    @hvd.elastic.run
    def train(state):
        if not resets:
            state.epoch = 10 + hvd.rank()
            raise hvd.HostsUpdatedInterrupt(skip_sync)
        return state.epoch

    assert train(state) == 10 + skip_sync * hvd.rank()
    assert resets == [10 + hvd.rank()]
