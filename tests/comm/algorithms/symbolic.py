"""Runs the schedules of all ranks on symbols, under the strictest rules of MPI.

Every byte of every input is a symbol of its own, a random number of 64 bits. A fold adds symbols
and a division multiplies them, so a result tells which inputs went into it, and how often. A send
completes only after its receive has started, and touching the bytes of a message in flight is an
error. A step on a node reads its input as early as it may, and writes as late as it may.
"""

from collections import defaultdict, deque

import numpy as np

from hpcai.comm.algorithms.schedule import (
    ARRAY,
    DIGEST,
    SOURCE,
    Await,
    Check,
    Compare,
    Copy,
    Fetch,
    Fold,
    OnNode,
    Pack,
    Receive,
    Send,
    Span,
    split,
)


class Simulation:
    def __init__(self, layout, schedules, arrays, digests=None, sources=None, overlaps=False):
        self.overlaps = overlaps
        self.lagging = defaultdict(lambda: defaultdict(deque))
        self.layout = layout
        self.schedules = schedules
        rng = np.random.default_rng(1)
        self.buffers = [
            (x.copy(), symbols(rng, schedule.scratch_bytes))
            for x, schedule in zip(arrays, schedules, strict=True)
        ]
        if sources is not None:
            self.buffers = [
                (*buffers, source) for buffers, source in zip(self.buffers, sources, strict=True)
            ]
        self.digests = digests or [1] * layout.size
        for rank, digest in enumerate(self.digests):
            self.memory(rank, DIGEST)[:] = digest
        self.unmatched = defaultdict(deque)
        self.complete = set()
        self.at_node = defaultdict(dict)
        self.node_differs = set()
        self.mismatched = set()

    def memory(self, rank, span):
        found = self.buffers[rank][span.buffer][span.start : span.stop]
        assert found.size == span.nbytes, f"rank {rank}: {span} lies outside its buffer"
        return found

    def run(self):
        """Return the arrays. Every turn must bring some rank a step further."""
        running = {rank: self.steps_of(rank) for rank in range(self.layout.size)}
        self.steps_done = 0
        while running:
            before = self.steps_done
            running = {rank: steps for rank, steps in running.items() if next(steps, None)}
            assert not running or self.steps_done > before, f"deadlock among ranks {list(running)}"
        assert not any(self.unmatched.values()), "a message has no partner"
        assert not any(any(kinds.values()) for kinds in self.lagging.values())
        return [buffers[ARRAY] for buffers in self.buffers]

    def steps_of(self, rank):
        in_flight = {}
        is_checked = False

        def touch(span, writes):
            assert is_checked or not (writes and span.buffer == ARRAY), (
                "the array changes before the check"
            )
            assert not (writes and span.buffer == SOURCE), "the source changes"
            for _, message in in_flight.values():
                assert not (
                    (writes or isinstance(message, Receive)) and span.overlaps(message.span)
                ), "used too early"
            return self.memory(rank, span)

        for index, step in enumerate(self.schedules[rank].steps):
            self.steps_done += 1
            match step:
                case Send(slot, _, span) | Receive(slot, _, span):
                    assert slot not in in_flight
                    touch(span, writes=isinstance(step, Receive))
                    in_flight[slot] = index, step
                    self.start(rank, index, step, is_checked)
                case Await(slot):
                    while (rank, in_flight[slot][0]) not in self.complete:
                        yield True
                    del in_flight[slot]
                case Fold(out, left, right, divisor):
                    touch(out, True)[:] = divided(touch(left, False) + touch(right, False), divisor)
                case Copy() | Pack():
                    for out, source in step.copies() if isinstance(step, Pack) else [step]:
                        assert not out.overlaps(source)
                        touch(out, True)[:] = resized(
                            touch(source, False), out.nbytes, self.schedules[rank].widens
                        )
                case OnNode() if rank not in self.node_differs:
                    assert self.overlaps or not in_flight
                    if step.windows and step.out is None:
                        _, local_rank = self.layout.locate(rank)
                        for owner, chunk in zip(step.owners, step.chunks(), strict=True):
                            only_reads = step.kind == "allgather" and owner == local_rank
                            if chunk.nbytes:
                                touch(chunk, not only_reads)
                    else:
                        touch(step.span if step.out is None else step.out, True)
                    yield from self.on_node(rank, step)
                case Fetch():
                    assert is_checked
                    assert not in_flight
                    yield from self.on_node(rank, step)
                case Compare(span):
                    if (touch(span, False) != touch(DIGEST, True)).any():
                        self.memory(rank, DIGEST)[:] = 0
                case Check():
                    assert not in_flight
                    if not self.memory(rank, DIGEST).any():
                        self.mismatched.add(rank)
                        return
                    is_checked = True
        assert is_checked
        assert not in_flight

    def start(self, rank, index, step, is_checked):
        pair = (rank, step.peer) if isinstance(step, Send) else (step.peer, rank)
        waiting = self.unmatched[pair]
        assert rank != step.peer
        if not waiting or type(waiting[0][2]) is type(step):
            waiting.append((rank, index, step, is_checked))
            return
        ends = [waiting.popleft(), (rank, index, step, is_checked)]
        (sender, _, send, sent_after_check), (receiver, _, receive, _) = (
            ends if isinstance(step, Receive) else ends[::-1]
        )
        assert ends[0][3] == ends[1][3], "a message of the opening meets a later one"
        assert (
            send.span.nbytes == receive.span.nbytes
            if sent_after_check
            else send.span.nbytes <= receive.span.nbytes
        )
        self.memory(receiver, receive.span)[: send.span.nbytes] = self.memory(sender, send.span)
        self.complete.update(end[:2] for end in ends)

    def on_node(self, rank, step):
        node = self.layout.node_of(rank)
        ranks = self.layout.nodes[node]
        arrived = self.at_node[node]
        arrived[rank] = step
        if len(arrived) == len(ranks):
            del self.at_node[node]
            if len({self.digests[other] for other in ranks}) > 1:
                self.node_differs.update(ranks)
                for other in ranks:
                    self.memory(other, DIGEST)[:] = 0
            elif isinstance(step, Fetch):
                self.fetch({other: arrived[other] for other in ranks})
            else:
                assert (
                    len(
                        {
                            other._replace(span=other.span.nbytes, out=None)
                            for other in arrived.values()
                        }
                    )
                    == 1
                )
                self.start_collective({other: arrived[other] for other in ranks}, node)
        while len(arrived) < len(ranks):
            yield True

    def start_collective(self, steps, node):
        first = next(iter(steps.values()))
        lagging = self.lagging[node]
        if first.lag is None:
            assert not any(lagging.values()), "an ordinary step meets a running chain"
            self.collective(steps)
            return
        if first.nbytes:
            lagging[first.kind].append((steps, self.operands(steps)))
        while len(lagging[first.kind]) > first.lag:
            due, operands = lagging[first.kind].popleft()
            assert np.array_equal(self.operands(due), operands), "a lagging step's bytes change"
            self.collective(due)

    def operands(self, steps):
        return np.concatenate(
            [self.memory(rank, chunk) for rank, step in steps.items() for chunk in step.chunks()]
        )

    def collective(self, steps):
        arrays = [self.memory(rank, step.span) for rank, step in steps.items()]
        first = next(iter(steps.values()))
        if first.out is None:
            collective(first, arrays)
            return
        for owner, chunk in chunks_of(first).items():
            rank, step = list(steps.items())[owner]
            self.memory(rank, step.out)[:] = divided(np.sum(arrays, 0)[chunk], step.divisor)

    def fetch(self, steps):
        common = {(step.longest, step.is_short, step.has_one_reader) for step in steps.values()}
        ((longest, _, has_one_reader),) = common
        offers = [self.memory(rank, step.offer) for rank, step in steps.items()]
        if has_one_reader and longest:
            (pieces,) = [step.pieces for step in steps.values() if len(step.pieces)]
            whole_offers = [[owner, 0, len(offer)] for owner, offer in enumerate(offers)]
            assert pieces[:, [0, 1, 4]].tolist() == whole_offers
        for rank, step in steps.items():
            assert step.offer.nbytes <= step.longest
            for owner, offset, buffer, start, nbytes in step.pieces.tolist():
                target = Span(buffer, start, start + nbytes)
                assert buffer != SOURCE
                assert offset + nbytes <= len(offers[owner])
                assert not (step.offer.nbytes and target.overlaps(step.offer))
                self.memory(rank, target)[:] = offers[owner][offset : offset + nbytes]


def chunks_of(step):
    """Return each owner's bytes of the step's span."""
    return {
        owner: slice(chunk.start - step.span.start, chunk.stop - step.span.start)
        for owner, chunk in zip(step.owners, step.chunks(), strict=True)
    }


def collective(step, arrays):
    """Do what the node does. A reduce-scatter leaves rubbish outside a rank's chunk."""
    owners = step.owners
    chunks = chunks_of(step)
    before = np.array(arrays)
    for local_rank, x in enumerate(arrays):
        if step.kind == "allreduce":
            x[:] = before.sum(0)
        elif step.kind == "reduce_scatter":
            for chunk in chunks.values():
                x[chunk] = 12345
            if local_rank in owners:
                x[chunks[local_rank]] = divided(before[:, chunks[local_rank]].sum(0), step.divisor)
        elif step.kind == "allgather":
            for owner, chunk in chunks.items():
                x[chunk] = before[owner, chunk]
        elif step.kind == "broadcast":
            x[:] = before[step.root]
        elif step.kind == "alltoall":
            x[:] = before[:, chunks[local_rank]].reshape(-1)


def symbols(rng, count):
    return rng.integers(1, 1 << 64, count, np.uint64)


def divided(x, divisor):
    """Multiply by an odd number. Two divisions equal one by the product of their divisors."""
    twos = (divisor & -divisor).bit_length() - 1
    return x * np.uint64((divisor >> twos) * 1_000_003**twos % (1 << 64))


def resized(x, nbytes, widens):
    """Widen or round: an element of f32 has the symbols of its two bytes twice."""
    if x.size == nbytes:
        return x
    assert widens
    assert nbytes in (2 * x.size, x.size / 2)
    return (
        np.tile(x.reshape(-1, 2), 2).reshape(-1)
        if nbytes > x.size
        else x.reshape(-1, 4)[:, :2].reshape(-1)
    )


def bytes_of(elements, itemsize):
    return slice(elements.start * itemsize, elements.stop * itemsize)


def check(layout, call, schedules, overlaps=False):
    """Assert that the schedules of all ranks give the call's result, from a source if it has one."""
    size = layout.size
    inputs = symbols(np.random.default_rng(0), (size, call.array.nbytes))
    chunks = [bytes_of(split(call.length, size, rank), call.itemsize) for rank in range(size)]
    total = divided(inputs.sum(0), call.divisor)
    gathered = np.concatenate([inputs[rank, chunk] for rank, chunk in enumerate(chunks)])
    arrays, sources = inputs, None
    if call.has_source:
        own_chunks = [inputs[rank, chunk] for rank, chunk in enumerate(chunks)]
        sources = own_chunks if call.kind == "allgather" else inputs
        arrays = list(map(np.zeros_like, own_chunks if call.kind == "reduce_scatter" else inputs))
    simulation = Simulation(layout, schedules, arrays, sources=sources, overlaps=overlaps)
    for rank, result in enumerate(simulation.run()):
        if call.kind == "reduce_scatter":
            result = result if call.has_source else result[chunks[rank]]
            expected = total[chunks[rank]]
        elif call.kind == "alltoall":
            expected = inputs[:, chunks[rank]].reshape(-1)
        else:
            expected = {"allreduce": total, "allgather": gathered, "broadcast": inputs[call.root]}[
                call.kind
            ]
        assert np.array_equal(result, expected), f"rank {rank} of {layout}, {call}"
    assert not simulation.mismatched
