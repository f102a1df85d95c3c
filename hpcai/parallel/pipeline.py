"""Forward and backward of a batch through a pipeline: one executor for every schedule.

Each rank runs its actions (see schedules.py) on its stages of the model. Sends between stages do
not wait; receives are posted one message ahead, in the order of the sender's plan, and an action
waits for the message that it needs.
A single rank with one stage is a pipeline too: several micro-batches are then gradient
accumulation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.comm import message
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array, namespace
from hpcai.nn import memory, models
from hpcai.nn.layers import Cache, Params, buffer, widened
from hpcai.nn.models import Model
from hpcai.nn.sequence import BatchPosition
from hpcai.parallel.schedules import Action, Plan, TimedAction

ACTIVATIONS, GRADIENTS = 0, 1
"""Message lanes: activations go to the next stage, gradients to the previous one."""


class GradientSink(Protocol):
    """The destination of gradients in backward; see zero.py."""

    def begin(self) -> None:
        """Start a step."""

    def __getitem__(self, i: int, /) -> Params:
        """Return the arrays into which layer i's gradients are written."""

    def filled(self, i: int) -> None:
        """Note that layer i's gradients of one micro-batch are written."""

    def finish(self) -> None:
        """Note that all gradients of the step are written."""


class MicroBatch(NamedTuple):
    """A micro-batch.

    x: samples. target: None to predict without a loss. first: the number of its first sample in
    the global batch. spans: see `models.forward`.
    """

    x: Array
    target: Array | None
    first: int
    spans: Array | None = None


class Stages(NamedTuple):
    """This rank's part of the model. spans: for each chunk, the layers of its stage."""

    model: Model
    spans: tuple[slice, ...]
    entering: tuple[tuple[int, ...], ...]
    """For each chunk, the shape of a sample that enters the stage, (rows, *rest); unused in the
    first stage, which reads data.
    """
    leaving: tuple[tuple[int, ...], ...]
    """For each chunk, the shape of a sample that leaves the stage."""
    recompute: tuple[slice, ...] | None = None
    """Spans of layers whose activations backward computes again; None: all activations are kept."""


class _Slot:
    """The data kept for one micro-batch in one stage from its forward to the end of its backward."""

    def __init__(self, model: Model):
        self.caches = models.caches(model)
        self.deferred: list[tuple[int, Array]] = []
        self.inputs: list[Array] = []


class Pipeline:
    """Runs plans on this rank's stages."""

    def __init__(self, stages: Stages, comm: Communicator, dtype: np.dtype, xp: Any = np):
        self.stages = stages
        self.comm = comm
        self.dtype = dtype
        self.xp = xp
        self.count = len(stages.spans) * comm.size
        self.timeline: list[TimedAction] = []

    def run(
        self,
        plan: Plan,
        micros: Sequence[MicroBatch],
        params: Sequence[Params],
        grads: GradientSink | None,
        scale: float,
        step: int | None,
        filled: Callable[[int], None] = lambda layer: None,
        seen: Callable[[Array, Array | None], None] = lambda y, target: None,
    ) -> tuple[float, int]:
        """Run the plan.

        Return the sum of losses and the number of correct predictions, 0 except on the last stage's
        rank.

        plan: for len(micros) micro-batches. grads: the destination of gradients; None if the plan
        has forwards only. step: of training; None: evaluation. filled(i): called when layer i has
        its gradients of all micro-batches. seen(y, target): called in evaluation on the last
        stage's rank with the predictions for a micro-batch. On a device the sums may be arrays of
        no dimension. Collective.
        """
        return _Pass(self, plan, micros, params, grads, scale, step, filled, seen).run()

    def deferred(
        self, micros: Sequence[MicroBatch], params: Sequence[Params], scale: float, step: int
    ) -> list[tuple[list[Cache], list[tuple[int, Array]]]]:
        """Run all forward passes, then all backward passes, without the parameters' gradients; one
        stage a rank.

        Collective.

        Returns: for each micro-batch the layers' caches, and the index and the output's gradient of
            each layer with parameters.
        """
        actions = tuple(Action(kind, micro) for kind in "FI" for micro in range(len(micros)))
        run = _Pass(
            self,
            (actions,) * self.comm.size,
            micros,
            params,
            _NoGradients(),
            scale,
            step,
            None,
            lambda y, target: None,
        )
        run.run()
        self.timeline = []
        return [(slot.caches, slot.deferred) for slot in run.slots.values()]


class _NoGradients:
    """The sink of a pass that defers all gradients."""

    def begin(self) -> None:
        """Do nothing."""

    finish = begin


class _Pass:
    """One pass through a plan."""

    def __init__(self, pipeline, plan, micros, params, grads, scale, step, filled, seen):
        self.pipeline = pipeline
        self.plan = plan
        self.micros = micros
        self.params = params
        self.grads = grads
        self.scale = scale
        self.step = step
        self.report = filled
        self.seen = seen
        self.stages = pipeline.stages
        self.comm = pipeline.comm
        self.count = pipeline.count
        self.model: Model = self.stages.model
        self.slots: dict[tuple[int, int], _Slot] = {}
        self.dy: dict[int, Array] = {}
        self.sent: list[tuple[Any, Array]] = []
        self.loss = 0.0
        self.correct = 0
        self.left = [len(micros)] * len(self.model.layers)
        self.inbox = {lane: _Inbox(self, lane) for lane in (ACTIVATIONS, GRADIENTS)}

    def run(self) -> tuple[float, int]:
        """Run every action of this rank."""
        if self.grads is not None:
            self.grads.begin()
        handlers = {"F": self.forward, "B": self.backward, "I": self.backward, "W": self.weights}
        timeline = []
        for action in self.plan[self.comm.rank]:
            begin = handlers[action.kind](action)
            timeline.append(TimedAction(action, begin, perf_counter()))
        if self.grads is not None:
            self.grads.finish()
        for pending, _ in self.sent:
            pending.wait()
        # breaks a reference cycle, so that all memory is free as soon as the pass is over
        self.inbox.clear()
        self.pipeline.timeline = timeline
        return self.loss, self.correct

    def forward(self, action: Action) -> float:
        """Run F. Return the time when its input had arrived."""
        micro = self.micros[action.micro]
        stage = self.stage(action)
        span = self.stages.spans[action.chunk]
        slot = self.slots[action.micro, action.chunk] = _Slot(self.model)
        x = micro.x if stage == 0 else self.inbox[ACTIVATIONS].take(stage, action.micro)
        begin = perf_counter()
        moment = None if self.step is None else BatchPosition(self.step, micro.first)
        y = self._through(slot, span, x, moment, micro)
        if stage == self.count - 1 and self.step is None:
            self.seen(widened(y), micro.target)
        if stage == self.count - 1 and micro.target is not None:
            dy = self.dy[action.micro] = buffer(y.shape, y)
            if self.step is None:
                loss, correct = self.model.loss.evaluate(dy, y, micro.target, self.scale)
            else:
                loss, correct = self.model.loss.in_training(
                    dy, y, micro.x, micro.target, self.scale
                )
            self.loss += loss
            self.correct += correct
        elif stage < self.count - 1:
            self._send(y, stage + 1, ACTIVATIONS)
        if self.grads is None:
            self.release(action)
        return begin

    def backward(self, action: Action) -> float:
        """Run B or I. Return the time when the output's gradient had arrived."""
        stage = self.stage(action)
        span = self.stages.spans[action.chunk]
        slot = self.slots[action.micro, action.chunk]
        dy = (
            self.dy.pop(action.micro)
            if stage == self.count - 1
            else self.inbox[GRADIENTS].take(stage, action.micro)
        )
        begin = perf_counter()
        dx = self._back(slot, span, dy, self.micros[action.micro], stage > 0, action.kind == "I")
        if stage > 0:
            self._send(dx, stage - 1, GRADIENTS)
        if action.kind == "B":
            self.release(action)
        return begin

    def weights(self, action: Action) -> float:
        """Run W. Return its start time."""
        begin = perf_counter()
        slot = self.slots[action.micro, action.chunk]
        models.gradients(
            self.model, self.params, self.grads, slot.caches, slot.deferred, self.filled
        )
        self.release(action)
        return begin

    def filled(self, i: int) -> None:
        """Note that layer i's gradients of one micro-batch are written; report the layer after the
        last micro-batch.
        """
        self.grads.filled(i)
        self.left[i] -= 1
        if self.left[i] == 0:
            self.report(i)

    def release(self, action: Action) -> None:
        """Free the data of a micro-batch in a stage, after its last action there."""
        del self.slots[action.micro, action.chunk]
        if self.stage(action) == self.count - 1:
            self.dy.pop(action.micro, None)  # without a backward pass nothing else takes it

    def stage(self, action: Action) -> int:
        """Return the index, among all stages, of the stage that an action works on."""
        return action.chunk * self.comm.size + self.comm.rank

    def _send(self, y: Array, stage: int, lane: int) -> None:
        self.sent = [(pending, x) for pending, x in self.sent if not pending.done()]
        if y.size:
            y = namespace(y).ascontiguousarray(y)
            self.sent.append((message.send_bare(self.comm, y, stage % self.comm.size, lane), y))

    def _through(
        self, slot: _Slot, span: slice, x: Array, moment: BatchPosition | None, micro: MicroBatch
    ) -> Array:
        if self.stages.recompute is None or self.grads is None:
            return models.forward(
                self.model, self.params, slot.caches, x, span, moment, micro.target, micro.spans
            )
        for group in _inside(self.stages.recompute, span):
            slot.inputs.append(x)
            x = models.forward(
                self.model, self.params, slot.caches, x, group, moment, micro.target, micro.spans
            )
            for cache in slot.caches[group]:
                cache.clear()
        return x

    def _back(
        self,
        slot: _Slot,
        span: slice,
        dy: Array,
        micro: MicroBatch,
        need_input_grad: bool,
        split: bool,
    ) -> Array:
        grads: Any = self.grads
        if self.stages.recompute is None:
            deferred = slot.deferred if split else None
            return models.backward(
                self.model,
                self.params,
                grads,
                slot.caches,
                dy,
                self.filled,
                span,
                need_input_grad=need_input_grad,
                deferred=deferred,
            )
        moment = None if self.step is None else BatchPosition(self.step, micro.first)
        for group in reversed(_inside(self.stages.recompute, span)):
            further = need_input_grad or group.start > span.start
            models.forward(
                self.model,
                self.params,
                slot.caches,
                slot.inputs.pop(),
                group,
                moment,
                micro.target,
                micro.spans,
            )
            dy = models.backward(
                self.model,
                self.params,
                grads,
                slot.caches,
                dy,
                self.filled,
                group,
                need_input_grad=further,
            )
        return dy


def _inside(groups: Sequence[slice], span: slice) -> list[slice]:
    return [group for group in groups if span.start <= group.start and group.stop <= span.stop]


class _Inbox:
    """Receives the messages of one lane to this rank, in the order in which they are sent."""

    def __init__(self, run: _Pass, lane: int):
        self.run = run
        self.lane = lane
        self.rank = run.comm.rank
        self.size = run.comm.size
        self.source = (self.rank - 1 if lane == ACTIVATIONS else self.rank + 1) % self.size
        self.coming = list(reversed(self._expected())) if self.size > 1 else []
        self.posted: dict[tuple[int, int], tuple[Array, Any]] = {}

    def take(self, stage: int, micro: int) -> Array:
        """Wait for the message for this stage and micro-batch, and return it."""
        while (stage, micro) not in self.posted:
            self._post()
        x, pending = self.posted.pop((stage, micro))
        if not self.posted:
            self._post()
        if pending is not None:
            pending.wait()
        return x

    def _post(self) -> None:
        """Start to receive the next message."""
        if not self.coming:
            return
        stage, micro = self.coming.pop()
        chunk = stage // self.size
        stages = self.run.stages
        rows, *rest = stages.entering[chunk] if self.lane == ACTIVATIONS else stages.leaving[chunk]
        x = memory.empty(
            (rows * len(self.run.micros[micro].x), *rest),
            self.run.pipeline.dtype,
            self.run.pipeline.xp,
        )
        self.posted[stage, micro] = (
            x,
            message.receive_bare(self.run.comm, x, self.source, self.lane) if x.size else None,
        )

    def _expected(self) -> list[tuple[int, int]]:
        """Return (stage here, micro-batch) of all messages, in the order of the sender's plan."""
        ahead = 1 if self.lane == ACTIVATIONS else -1
        kinds = "F" if self.lane == ACTIVATIONS else "BI"
        sent = [
            (a.chunk * self.size + self.source + ahead, a.micro)
            for a in self.run.plan[self.source]
            if a.kind in kinds
        ]
        return [(stage, micro) for stage, micro in sent if 0 <= stage < self.run.count]
