"""Forward and backward of a batch through a pipeline: one executor for every schedule.

Each rank runs its actions (see schedules.py) on its stages of the model. Sends between stages do
not wait; receives are posted one message ahead, in the order of the sender's plan, and an action
waits for the message that it needs.
A single rank with one stage is a pipeline too: several micro-batches are then gradient
accumulation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from time import perf_counter
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.comm import Communicator, message
from hpcai.common.xp import Array, namespace
from hpcai.nn import chunked, memory, models
from hpcai.nn.layers import Cache, Params, buffer, gradients_need_params, to_f32
from hpcai.nn.models import Model
from hpcai.nn.sequence import BatchPosition
from hpcai.parallel import schedules, zero
from hpcai.parallel.schedules import Action, Plan, TimedAction
from hpcai.parallel.waits import waiting

ACTIVATIONS = 0
GRADIENTS = 1
"""Message lanes: activations go to the next stage, gradients to the previous one."""


ShouldDrop = Callable[[int, int], bool]
"""Gets how many parts of a step are done, and of how many; returns whether to drop the step.

All ranks call it together, and get the same answer.
"""


class StepDropped(Exception):
    """All ranks have left a step before its update, since its `ShouldDrop` said so."""


class GradientSink(Protocol):
    """The destination of gradients in backward; see zero.py."""

    def begin(self) -> None:
        """Start a step."""

    def __getitem__(self, i: int, /) -> Params:
        """Return the arrays into which layer i's gradients are written."""

    def finish(self) -> None:
        """Note that all gradients of the step are written."""


class MicroBatch(NamedTuple):
    """A micro-batch.

    Attributes:
        x: the samples.
        target: None to predict without a loss.
        first: the index of its first sample in the global batch.
        spans: see `models.forward`.
    """

    x: Array
    target: Array | None
    first: int
    spans: Array | None = None


class Stages(NamedTuple):
    """This rank's part of the model.

    Attributes:
        spans: for each chunk, the layers of its stage.
        entering: for each chunk, the shape of a sample that enters the stage, (rows, *rest); unused
            in the first stage, which reads data.
        leaving: for each chunk, the shape of a sample that leaves the stage.
        recompute: the spans of layers whose activations backward computes again (activation
            checkpointing); None: all activations are kept.
    """

    model: Model
    spans: tuple[slice, ...]
    entering: tuple[tuple[int, ...], ...]
    leaving: tuple[tuple[int, ...], ...]
    recompute: tuple[slice, ...] | None = None


class _Slot:
    """What one stage keeps of one micro-batch, from its forward to the end of its backward."""

    def __init__(self, model: Model):
        self.caches = models.caches(model)
        self.head_input: Array | None = None  # if the head runs in chunks, during backward
        self.deferred: list[tuple[int, Array]] = []  # (layer, its output's gradient), for W
        self.inputs: list[Array] = []  # of each group of layers that is recomputed


class Pipeline:
    """Runs plans on this rank's stages."""

    def __init__(self, stages: Stages, comm: Communicator, dtype: np.dtype, xp: Any = np):
        self.stages = stages
        self.comm = comm
        self.dtype = dtype
        self.xp = xp
        self.count = len(stages.spans) * comm.size  # of stages, on all ranks
        self.head = chunked.head_span(stages.model)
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
        should_drop: ShouldDrop | None = None,
    ) -> tuple[float, int]:
        """Run the plan. Collective.

        Args:
            plan: for len(micros) micro-batches.
            micros: the micro-batches.
            params: the parameters of each layer.
            grads: the destination of gradients; None if the plan has forwards only.
            scale: the factor of the loss's gradient.
            step: the training step; None in evaluation.
            filled: is called with a layer's index when it has its gradients of all micro-batches.
            seen: is called in evaluation, on the last stage's rank, with the predictions and the
                targets of each micro-batch, or of each chunk of a language model's rows.
            should_drop: is asked between micro-batches.
        Returns: the sum of losses and the number of correct predictions; 0 except on the last
            stage's rank. On a GPU they may be 0-d arrays.
        Raises: StepDropped.
        """
        return _Pass(self, plan, micros, params, grads, scale, step, filled, seen).run(should_drop)

    def deferred(
        self,
        micros: Sequence[MicroBatch],
        params: Sequence[Params],
        scale: float,
        step: int,
        should_drop: ShouldDrop | None = None,
    ) -> list[tuple[list[Cache], list[tuple[int, Array]]]]:
        """Run all forward passes, then all backward passes, without the parameters' gradients.

        Each rank has one stage. Collective.

        Returns: for each micro-batch the layers' caches, and the index and the output's gradient of
            each layer with parameters.
        """
        # F: forward. I: backward for the input's gradient alone.
        actions = tuple(Action(kind, micro) for kind in "FI" for micro in range(len(micros)))
        run = _Pass(
            self,
            plan=(actions,) * self.comm.size,
            micros=micros,
            params=params,
            grads=_NoGradients(),
            scale=scale,
            step=step,
            filled=None,
            seen=lambda y, target: None,
        )
        run.run(should_drop)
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
        self.on_layer_done = filled
        self.on_predictions = seen
        self.stages = pipeline.stages
        self.comm = pipeline.comm
        self.stage_count = pipeline.count
        self.model: Model = self.stages.model
        self.slots: dict[tuple[int, int], _Slot] = {}  # by (micro-batch, chunk)
        self.dy: dict[int, Array] = {}  # the loss's gradient, by micro-batch
        self.pending_sends: list[tuple[Any, Array]] = []
        self.sent = dict.fromkeys((ACTIVATIONS, GRADIENTS), 0)  # messages, by lane
        self.loss = 0.0
        self.correct = 0
        self.micros_left = [len(micros)] * len(self.model.layers)
        self.inbox = {lane: _Inbox(self, lane) for lane in (ACTIVATIONS, GRADIENTS)}

    def run(self, should_drop: ShouldDrop | None) -> tuple[float, int]:
        """Run this rank's actions; return the sum of losses and the correct predictions' count."""
        if self.grads is not None:
            self.grads.begin()
        handlers = {
            "F": self.forward,
            "B": self.backward,
            "I": self.backward,
            "W": self.weight_gradients,
        }
        timeline = []
        pauses = schedules.pauses(self.plan)[self.comm.rank] if should_drop else []
        paused = 0
        is_dropped = False
        with zero.overlapping(self.params, self.grads, self._layers_in_order()):
            for index, action in enumerate(self.plan[self.comm.rank]):
                while should_drop and pauses[paused : paused + 1] == [index] and not is_dropped:
                    paused += 1
                    is_dropped = should_drop(paused, len(pauses) + 1)
                if is_dropped:
                    break
                begin = handlers[action.kind](action)
                timeline.append(TimedAction(action, begin, perf_counter()))
            if is_dropped:
                self._settle_messages()
            elif self.grads is not None:
                self.grads.finish()
        for pending, _ in self.pending_sends:
            with waiting():
                pending.wait()
        # breaks a reference cycle, so that all memory is free as soon as the pass is over
        self.inbox.clear()
        if is_dropped:
            self.slots.clear()  # the checkpoint needs their memory
            raise StepDropped
        self.pipeline.timeline = timeline
        return self.loss, self.correct

    def _settle_messages(self) -> None:
        """Complete the messages of a dropped step that only one of their ranks has begun."""
        if self.comm.size == 1:
            return
        shapes = {lane: inbox.shapes for lane, inbox in self.inbox.items()}
        sent_by, shapes_by = zip(*self.comm.allgather_object((self.sent, shapes)), strict=True)
        for lane, direction in ((ACTIVATIONS, 1), (GRADIENTS, -1)):
            to = (self.comm.rank + direction) % self.comm.size
            for shape in shapes_by[to][lane][self.sent[lane] :]:
                self._send(self.pipeline.xp.zeros(shape, self.pipeline.dtype), to, lane)
        for lane, inbox in self.inbox.items():
            inbox.discard(sent_by[inbox.source][lane])

    def forward(self, action: Action) -> float:
        """Run a micro-batch forward through a stage; send the output on, or compute the loss.

        Returns: the time at which the input had arrived.
        """
        micro = self.micros[action.micro]
        stage = self.stage(action)
        span, head = self._spans(action)
        slot = _Slot(self.model)
        self.slots[action.micro, action.chunk] = slot
        x = micro.x if stage == 0 else self.inbox[ACTIVATIONS].take(stage, action.micro)
        begin = perf_counter()
        if self.stages.recompute is None or self.grads is None:
            y = self._forward_layers(slot, span, x, micro)
        else:  # activation checkpointing: keep only each group's input
            y = x
            for group in self._groups(span):
                x = y
                y = self._forward_layers(slot, group, x, micro)
                if self._recomputes(group):
                    slot.inputs.append(x)
                    for cache in slot.caches[group]:
                        cache.clear()
        is_last_stage = stage == self.stage_count - 1
        if is_last_stage and self.step is None and head is None:
            self.on_predictions(to_f32(y), micro.target)
        if not is_last_stage:
            self._send(y, stage + 1, ACTIVATIONS)
        elif head is not None and self.step is not None:
            slot.head_input = y
        elif head is not None:
            self._count(
                *chunked.evaluate(
                    self.model, self.params, slot.caches, y, micro.target, self.on_predictions
                )
            )
        elif micro.target is not None:
            dy = buffer(y.shape, y)
            self.dy[action.micro] = dy
            if self.step is None:
                loss, correct = self.model.loss.evaluate(dy, y, micro.target, self.scale)
            else:
                loss, correct = self.model.loss.in_training(
                    dy, y, micro.x, micro.target, self.scale
                )
            self._count(loss, correct)
        if self.grads is None:
            self.release(action)
        return begin

    def backward(self, action: Action) -> float:
        """Run one micro-batch backward through a stage, and send the input's gradient on.

        An action of kind "B" also computes the weights' gradients; "I" leaves them to a later "W",
        unless activations are recomputed.

        Returns: the time at which the output's gradient had arrived.
        """
        stage = self.stage(action)
        span, head = self._spans(action)
        slot = self.slots[action.micro, action.chunk]
        micro = self.micros[action.micro]
        begin = perf_counter()
        if head is not None:
            dy = self._head_backward(slot, head, micro)
        elif stage == self.stage_count - 1:
            dy = self.dy.pop(action.micro)
        else:
            dy = self.inbox[GRADIENTS].take(stage, action.micro)
            begin = perf_counter()
        defers_weights = action.kind == "I" and self.stages.recompute is None
        for group in reversed(self._groups(span)):
            if self._recomputes(group):  # fill the caches again; the output is not needed
                self._forward_layers(slot, group, slot.inputs.pop(), micro)
            dy = models.backward(
                self.model,
                self.params,
                self.grads,
                slot.caches,
                dy,
                self.filled,
                group,
                need_input_grad=stage > 0 or group.start > span.start,
                deferred=slot.deferred if defers_weights else None,
            )
        if stage > 0:
            self._send(dy, stage - 1, GRADIENTS)
        if action.kind == "B":
            self.release(action)
        return begin

    def weight_gradients(self, action: Action) -> float:
        """Compute the weights' gradients that an "I" action deferred. Return the start time."""
        begin = perf_counter()
        slot = self.slots[action.micro, action.chunk]
        models.gradients(
            self.model, self.params, self.grads, slot.caches, slot.deferred, self.filled
        )
        self.release(action)
        return begin

    def filled(self, i: int) -> None:
        """Count one micro-batch's gradients of layer i; report the layer after the last one."""
        self.micros_left[i] -= 1
        if self.micros_left[i] == 0:
            self.on_layer_done(i)

    def release(self, action: Action) -> None:
        """Free the data of a micro-batch in a stage, after its last action there."""
        del self.slots[action.micro, action.chunk]
        if self.stage(action) == self.stage_count - 1:
            self.dy.pop(action.micro, None)  # without a backward pass nothing else takes it

    def stage(self, action: Action) -> int:
        """Return the index, among all stages, of the stage that an action works on."""
        return action.chunk * self.comm.size + self.comm.rank

    def _spans(self, action: Action) -> tuple[slice, slice | None]:
        """Return the layers of an action's stage, and apart from them those that run in chunks.

        That does not depend on the samples, since ZeRO's ranks must reach a layer together.
        """
        span = self.stages.spans[action.chunk]
        head = self.pipeline.head
        has_head = head is not None and self.stage(action) == self.stage_count - 1
        if not has_head or self.micros[action.micro].target is None:
            return span, None
        # A teacher's term takes whole samples, and deferred gradients take all logits.
        if self.step is not None and (self.model.loss.taught or self.on_layer_done is None):
            return span, None
        return slice(span.start, head.start), head

    def _groups(self, span: slice) -> list[slice]:
        """Return the groups of recomputation that begin in a span, cut off at its end."""
        if self.stages.recompute is None:
            return [span]
        begun = [group for group in self.stages.recompute if span.start <= group.start < span.stop]
        return [slice(group.start, min(group.stop, span.stop)) for group in begun]

    def _recomputes(self, group: slice) -> bool:
        """Return whether backward runs a group forward again. An embedding keeps only tokens."""
        if self.stages.recompute is None:
            return False
        return self.model.layers[group.start].kind != "embedding"

    def _layers_in_order(self) -> Iterator[int]:
        """Yield the layers whose parameters a single stage reads in this pass, for prefetching."""
        layers = self.model.layers
        indexes = range(len(layers))
        for action in self.plan[self.comm.rank]:
            span, head = self._spans(action)
            if action.kind == "F":
                yield from indexes[span]
                yield from indexes[head] if head else ()
                continue
            for group in reversed(self._groups(span)):
                if self._recomputes(group):
                    yield from indexes[group]
                yield from (i for i in reversed(indexes[group]) if gradients_need_params(layers[i]))

    def _head_backward(self, slot: _Slot, head: slice, micro: MicroBatch) -> Array:
        """Run the head forward and backward in chunks; return the gradient of its input."""
        assert slot.head_input is not None
        assert micro.target is not None
        loss, correct, dx = chunked.backward(
            self.model,
            self.params,
            self.grads,
            slot.caches,
            slot.head_input,
            micro.target,
            self.scale,
            BatchPosition(self.step, micro.first),
        )
        self._count(loss, correct)
        if self.model.layers[head.start].gradients is not None:
            self.filled(head.start)
        return dx

    def _count(self, loss: float, correct: int) -> None:
        self.loss += loss
        self.correct += correct

    def _send(self, y: Array, stage: int, lane: int) -> None:
        """Start to send y to the rank of `stage`, and forget the sends that have completed."""
        self.pending_sends = [
            (pending, x) for pending, x in self.pending_sends if not pending.done()
        ]
        self.sent[lane] += 1
        if y.size:
            y = namespace(y).ascontiguousarray(y)
            with waiting():  # a GPU may first have to copy it
                request = message.send_bare(self.comm, y, stage % self.comm.size, lane)
            self.pending_sends.append((request, y))  # y must live until the send completes

    def _forward_layers(self, slot: _Slot, span: slice, x: Array, micro: MicroBatch) -> Array:
        """Run the layers in `span` forward on x, and return their output."""
        position = None if self.step is None else BatchPosition(self.step, micro.first)
        return models.forward(
            self.model,
            self.params,
            slot.caches,
            x,
            span,
            position,
            micro.target,
            micro.spans,
            for_backward=self.grads is not None,
        )


class _Inbox:
    """Receives the messages of one lane to this rank, in the order in which they are sent."""

    def __init__(self, run: _Pass, lane: int):
        self.run = run
        self.lane = lane
        self.rank = run.comm.rank
        self.size = run.comm.size
        self.source = (self.rank - 1 if lane == ACTIVATIONS else self.rank + 1) % self.size
        self.unposted = list(reversed(self._expected())) if self.size > 1 else []
        self.posted: dict[tuple[int, int], tuple[Array, Any]] = {}
        self.shapes: list[tuple[int, ...]] = []  # of all messages that were ever posted

    def take(self, stage: int, micro: int) -> Array:
        """Wait for the message for this stage and micro-batch, and return it."""
        with waiting():
            while (stage, micro) not in self.posted:
                self._post()
            x, pending = self.posted.pop((stage, micro))
            if not self.posted:
                self._post()  # stay one receive ahead
            if pending is not None:
                pending.wait()
        return x

    def discard(self, sent: int) -> None:
        """Receive and drop the posted messages, and the others among the first `sent`."""
        while len(self.shapes) < sent:
            self._post()
        for _, pending in self.posted.values():
            if pending is not None:
                pending.wait()

    def _post(self) -> None:
        """Start to receive the next message."""
        if not self.unposted:
            return
        stage, micro = self.unposted.pop()
        chunk = stage // self.size
        pipeline = self.run.pipeline
        shapes = self.run.stages.entering if self.lane == ACTIVATIONS else self.run.stages.leaving
        rows, *rest = shapes[chunk]
        samples = len(self.run.micros[micro].x)
        x = memory.empty((rows * samples, *rest), pipeline.dtype, pipeline.xp)
        request = message.receive_bare(self.run.comm, x, self.source, self.lane) if x.size else None
        self.posted[stage, micro] = (x, request)
        self.shapes.append(x.shape)

    def _expected(self) -> list[tuple[int, int]]:
        """Return (stage here, micro-batch) of all messages, in the order of the sender's plan."""
        direction = 1 if self.lane == ACTIVATIONS else -1
        kinds = "F" if self.lane == ACTIVATIONS else "BI"  # the actions that send on this lane
        sent = [
            (action.chunk * self.size + self.source + direction, action.micro)
            for action in self.run.plan[self.source]
            if action.kind in kinds
        ]
        return [(stage, micro) for stage, micro in sent if 0 <= stage < self.run.stage_count]
