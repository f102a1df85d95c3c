"""Gives the same gradients to every adapter of the gradient engine, and asserts that they agree.

Arguments: a folder, and the numbers of the runs to make. A run resumes from the one before.
"""

import pickle
import sys
from pathlib import Path

import numpy as np
import torch

import hpcai.torch
import hpcai.torch.horovod as hvd
from hpcai.checkpoint import storage
from hpcai.comm.algorithms.compressed import payload_bytes
from hpcai.common import arena
from hpcai.run.saving import Saver
from hpcai.train.history import Progress
from hpcai.train.options import parser
from tests.support.collectives import in_place
from tests.support.train import planned

FOLDER = Path(sys.argv[1])
hvd.optimizer.SMALLEST = 0
hvd.init()
torch.distributed.init_process_group("hpcai")
comm = hpcai.init()
sent = []


def record(method, bytes_of):
    """Let a collective of all ranks append its bytes to `sent`."""
    original = getattr(hpcai.Communicator, method)

    def recorded(self, first, *arguments, **options):
        if self.size == comm.size:
            sent.append(bytes_of(first))
        return original(self, first, *arguments, **options)

    setattr(hpcai.Communicator, method, recorded)


class Trainer:
    def __init__(self, path, hidden, step):
        flags = f"--hidden {hidden} --compress int8 --bucket-bytes 25000000 --resume auto"
        self.path = path
        self.step = step
        self.options = parser.parse([*flags.split(), "--run-dir", str(path)])
        self.replica = planned.new_replica(self.options, planned.load(self.options, comm), comm)
        self.grads = list(
            arena.views(self.replica.buffers.grads, self.replica.model.layout).values()
        )

    def mean(self, grads):
        self.replica.buffers.grads[:] = 0
        for target, x in zip(self.grads, grads, strict=True):
            target[...] = x
        self.replica.strategy.filled(self.replica.state, 0)
        return self.grads

    def save(self):
        saver = Saver(comm, storage.open_store(self.path / "checkpoints"), 1, self.replica.votes)
        saver.save(
            planned.replica_state(self.options, self.replica, Progress(self.step)), self.step
        )
        saver.close()

    def load(self, saved):
        planned.restored(self.options, self.replica)


def in_order(grads):
    """The order in a bucket decides the rounding, and a reducer sorts arrays by their names."""
    return {f"{index:02}": x for index, x in enumerate(grads)}


class OwnLoop:
    def __init__(self, shapes):
        self.reducer = hpcai.GradientReducer(comm, "int8")

    def mean(self, grads):
        self.reducer.mean(in_order(grads))
        return grads

    def save(self):
        return comm.allgather_object(self.reducer.save())

    def load(self, saved):
        meta, shared, _ = saved[0]
        self.reducer.restore(self.reducer.read(meta, shared, lambda rank: saved[rank].own))


class Overlapped(OwnLoop):
    def mean(self, grads):
        self.reducer.start(in_order(grads))
        self.reducer.wait()
        return grads


class Weights(torch.nn.Module):
    """A model whose gradients are its inputs."""

    def __init__(self, shapes):
        super().__init__()
        self.weights = torch.nn.ParameterList(map(torch.zeros, shapes))

    def forward(self, grads):
        return sum((w * torch.tensor(x)).sum() for w, x in zip(self.weights, grads, strict=True))


class Ddp:
    def __init__(self, shapes):
        self.net = torch.nn.parallel.DistributedDataParallel(Weights(shapes))
        hook = hpcai.torch.hook(self.net, "int8", smallest=0)
        self.save = hook.state_dict
        self.load = hook.load_state_dict

    def mean(self, grads):
        self.net.zero_grad()
        self.net(grads).backward()
        return [p.grad.numpy() for p in self.net.parameters()]


class Horovod(Ddp):
    def __init__(self, shapes):
        self.net = Weights(shapes)
        sgd = torch.optim.SGD(self.net.parameters(), 0.1)
        self.optimizer = hvd.DistributedOptimizer(sgd, self.net.named_parameters(), "int8")
        self.save = self.optimizer.residuals.state_dict
        self.load = self.optimizer.residuals.load_state_dict

    def mean(self, grads):
        views = super().mean(grads)
        self.optimizer.step()
        return views


def flat(arrays):
    return np.concatenate(arrays, axis=None)


def check(run, hidden, is_packed):
    """is_packed: whether all arrays are so short that they travel in the trainer's order."""
    trainer = Trainer(FOLDER / hidden, hidden, step=run + 1)
    shapes = [x.shape for x in trainer.grads]
    loops = [kind(shapes) for kind in (OwnLoop, Overlapped, Ddp, Horovod)]

    def draw(step, scale=1):
        rng = np.random.default_rng([comm.rank, step])
        return [scale * rng.standard_normal(shape, np.float32) for shape in shapes]

    exact = sum(in_place(comm.allreduce, flat(draw(step)), "mean") for step in range(3))
    first = None
    for adapter in [*loops, trainer]:
        name = type(adapter).__name__
        file = FOLDER / f"{name} {hidden}"
        if run:  # the total residual survives: means of zeros deliver it
            saved, left_out = pickle.loads(file.read_bytes())
            adapter.load(saved)
            delivered = sum(flat(adapter.mean(draw(0, scale=0))) for _ in range(12))
            np.testing.assert_allclose(delivered, left_out, atol=1e-5, err_msg=name)

        total = 0
        for step in range(3):
            if step == 1 and adapter is not trainer:  # an overflow leaves no trace
                overflow = adapter.mean(draw(0, scale=np.inf if comm.rank else 1))
                assert not np.isfinite(flat(overflow)).any(), name
            sent.clear()
            total += flat(adapter.mean(draw(step)))
        first = first or (total, sent.copy())
        tolerance = 0 if is_packed or adapter is not trainer else 0.06
        np.testing.assert_allclose(total, first[0], rtol=0, atol=tolerance, err_msg=name)
        assert 0.001 < np.abs(exact - total).max() < 0.04, name
        assert abs(sum(sent) / sum(first[1]) - 1) < 0.05, (name, sent, first[1])
        assert len(sent) <= len(first[1]), (name, sent)

        state = pickle.dumps((adapter.save(), exact - total))
        comm.on_root(lambda file=file, state=state: file.write_bytes(state))


record("allreduce", lambda x: np.asarray(x).nbytes)
record("compressed_mean", lambda call: payload_bytes(comm.layout, call))
for run in map(int, sys.argv[2:]):
    check(run, "64,64,64,64,64,64", is_packed=True)
    check(run, "300,300", is_packed=False)
print("fine")
