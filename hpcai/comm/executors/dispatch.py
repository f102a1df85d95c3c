"""The dispatch, where every collective is compared with the other ranks', planned, run and failed.

A call takes one of these ways, and ranks need not agree on the first two:

    fast_path   the kernels make the record of a call on plain arrays or tensors, and run it
    rooted_path the same for a reduce or a gather like an earlier one
    run         an ordinary collective, in shared memory or by the runner's choice of schedule
    run_plan    a schedule that the caller has chosen, for a *phase* such as counts or data

Ranks compare a call by its *key*, a few integers, or by the key's hash, its *digest*. A *problem*
is the error in one rank's arguments. It is compared too, so that the other ranks raise instead of
waiting. A *plan* is a compiled schedule. Executors return a *status*, which is 0 on success.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import numpy as np

from hpcai.comm.algorithms.schedule import Schedule
from hpcai.comm.base.protocols import Transport
from hpcai.comm.checking import checks, hints
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors import explain, native, python, runner
from hpcai.comm.executors.plan_cache import Plan, PlanCache
from hpcai.comm.executors.runner import Runner
from hpcai.comm.transport import splitting
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.shared_memory import node
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import ended_peers
from hpcai.comm.watchdog.guard import CallGuard, nested_error
from hpcai.common.environment import host_algorithm
from hpcai.common.xp import FOLD_CODES, Array, namespace
from hpcai.errors import RankFailed, RankMismatch
from hpcai.ops import foreign

if TYPE_CHECKING:
    from hpcai.comm.algorithms.compressed import CompressedCall
    from hpcai.comm.executors.python import Buffers

T = TypeVar("T")

BARRIER = CallRecord("barrier")

RANKS_PER_STEP = 4
"""The counts and pieces of this many ranks take about as much memory as a step.

The cache of plans is limited in steps, so tables of all ranks are counted as steps too.
"""

# The phases of a call. They enter the digest, so that no rank takes a header for data.
HEADER = 1
DATA = 2


def _no_fast_path(kind: str, x: Any, op: str, root: int, out: Any = None) -> int:
    """Stand in for the fast path where the Python executor runs.

    Callers then need no test for a missing fast path, which every short call would pay for.
    """
    return node.NOT_HERE


_BYTE = np.dtype(np.uint8)


class Dispatch:
    """The state that the calls of one communicator share.

    Args:
        owner: the thread that makes the calls; by default this one.

    Attributes:
        memory: the memory that all ranks share, or None.
        native: the kernels' object that has the fast path, or None.
        fast_path: fast_path(kind, x, op, root[, out]) returns a status; NOT_HERE if it did nothing.
        fast_chunk: the same for a reduce-scatter in place; on success it returns the own chunk.
        rooted_path: the same for a reduce or a gather; see `allow_repeats`.
        checked_calls: the number of calls that did not take the fast path.
        algorithm: what "auto" stands for in an all-reduce: $HPCAI_ALGORITHM, or "auto".
        device: exchanges GPU arrays, once there have been any (gpu/device.py).
        repeat_on_gpu: runs a prepared call on such arrays (gpu/doors.py); None until then.
        log: gives the lines of HPCAI_LOG.
        mixes_gpu_and_host: whether some ranks pass GPU arrays, and others host arrays.
    """

    def __init__(self, transport: Transport, owner: threading.Thread | None):
        self.transport = transport
        self.rank = transport.rank
        self.size = transport.size
        self.plans = PlanCache()
        self.log = explain.CommLog(transport)
        self.checked_calls = 0
        self.device: Any = None
        self.repeat_on_gpu: Callable[..., bool] | None = None
        self.mixes_gpu_and_host = False
        self.algorithm = host_algorithm()
        self.memory: node.Node | None = None
        self.native: Any = None
        self._runner: Runner | None = None
        self._owner = owner
        self.rooted_path = _no_fast_path

    def connect(self, is_whole: bool, is_flat: bool = False) -> None:
        """Find the nodes, and attach their memory. Collective.

        It is apart from `__init__` because it can stall, and the watchdog then reads this object.
        """
        # is_whole: whether these ranks are the whole job or one of its nodes, and so may fold in
        # the order of NUMA domains. is_flat: whether each rank counts as a node.
        self.layout = splitting.find_layout(self.transport, is_whole)
        if is_flat:
            self.layout = self.layout.flat
        if len(self.layout.nodes) == 1:
            self.memory = node.attach(self.transport, self.layout.domains)
        if self.memory is not None:
            self.native = self.memory.native
        elif self.size > 1:
            self.native = self.runner.executor.native
        ranks_are_threads = isinstance(self.transport, ThreadTransport)
        self.guard = CallGuard(self.native, self._owner, ranks_are_threads)
        self.fast_path = _no_fast_path if self.native is None else self.native.try_fast_path
        self.fast_chunk: Any = _no_fast_path if self.native is None else self.native.try_chunk
        # The log's wrapper costs a Python call, so without the log the kernels are called directly.
        # Between nodes it is not needed, since the runner logs each new plan.
        if self.log.was_on and self.memory is not None:
            self.fast_path = self.log.watching(self.fast_path)
            self.fast_chunk = self.log.watching(self.fast_chunk)

    def log_transports(self) -> None:
        """Log what `connect` has chosen."""
        if self.log.was_on and self.size > 1:
            executor = "" if self.memory is not None else self.runner.describe()
            self.log.transports(self.transport, self.layout, self.node_memory, executor)

    @property
    def runner(self) -> Runner:
        """Runs schedules. Ranks that share memory create it only when a call needs one.

        Other ranks create it in `connect`, since for them that is collective.
        """
        if self._runner is None:
            self._runner = Runner(self.transport, self.layout, self.memory, self.plans)
        return self._runner

    @property
    def node_memory(self) -> node.Node | None:
        """The memory that this rank shares with the others on its node."""
        # Not `self.runner`, which would create one. Between nodes only the runner has this memory.
        return self.memory if self._runner is None else self._runner.memory

    @property
    def calls(self) -> int:
        """As Communicator.calls."""
        # The fast path runs no Python, so the kernels count its calls.
        return self.checked_calls + (self.native.fast_calls if self.native is not None else 0)

    @property
    def waiting_parts(self) -> list[Any]:
        """The objects that time this rank's waits: transport, shared memory and executors."""
        on_gpu = self.device and self.device.executor.native
        parts = (self.transport, self.memory and self.memory.native, self._runner, on_gpu)
        return [part for part in parts if part is not None]

    def limit_waits(self, seconds: float) -> None:
        """Set the timeout."""
        # Each part that waits has its own copy, since the kernels wait without Python.
        self.transport.timeout_s = seconds
        if self.memory is not None:
            self.memory.native.timeout_s = seconds
        if self._runner is not None:
            self._runner.limit_waits(seconds)
        if self.device is not None:
            self.device.executor.native.timeout_s = seconds

    def guarded(self, kind: str, call: Callable[..., T], *arguments: Any) -> T:
        """Return `call(*arguments)`, during which the guard refuses other calls."""
        # A single rank has no other ranks with which its calls could get out of order.
        if self.size == 1:
            return call(*arguments)
        guard = self.guard
        guard.enter(kind)
        try:
            return call(*arguments)
        except BaseException as error:
            # If this rank left half-way, the others would take its next call for the rest of this
            # one.
            guard.failed(error)
            raise
        finally:
            guard.leave()

    # Comparing.

    def agree(self, call: CallRecord) -> None:
        """Compare a call with the other ranks'. All raise if they differ, or one has a problem."""
        self.checked_calls += 1
        if self.size > 1:
            key = call.key(self.rank, self.guard.thread)
            if self.memory is not None:
                status = self.memory.native.agree(key)
            else:
                status = self.runner.agree(key, call.kind)
            if status:
                self.fail(status, call)
                # Without a problem, `fail` has returned because only some ranks have GPU arrays.
                # Those return to their callers, which compare again with host copies. The ranks
                # with host arrays must meet that second comparison.
                if call.problem is None and namespace(call.x) is np:
                    self.agree(call)
        if call.problem is not None:
            # All ranks have left this call together, so the communicator stays usable.
            self.guard.mark_collective_error(call.problem)
            raise call.problem

    def check(self, kind: str, problem: Exception | None) -> None:
        """Within the guard, raise this rank's problem, if any. The others raise RankMismatch."""
        # Valid calls are compared later, as they run, so they pay for no comparison here.
        if problem is not None:
            self.agree(CallRecord(kind, problem=problem))

    def refuse(self, kind: str, problem: Exception) -> NoReturn:
        """As `check`, for a call that has not entered the guard."""
        self.guarded(kind, self.check, kind, problem)
        # Reached only if `check` returns, which the type NoReturn must exclude.
        raise problem

    def comparison(self, call: CallRecord) -> Callable[[], int]:
        """Return a function that compares this call again and again, and returns a status.

        Where the kernels compare, it makes no Python call. It serves the thread that calls now.
        """
        key = call.key(self.rank, self.guard.thread)
        if self.size == 1:
            return int  # which returns DONE
        if self.memory is not None:
            return partial(self.memory.native.agree, key)
        return self.runner.comparison(key, call.kind)

    # Running.

    def run(
        self,
        call: CallRecord,
        flat: Array,
        outer: CallRecord | None = None,
        source: Array | None = None,
    ) -> None:
        """Compare an ordinary collective, and run it.

        Args:
            flat: gets the elements of the result. Without a source it has the input.
            outer: a call that begins with this one, and is compared in its place.
            source: the elements of the input, which are only read; not for a single rank. With it,
                the input of an all-gather and the result of a reduce-scatter are only one chunk.
        """
        if self.size == 1:
            return
        kind, _, op, root, algorithm, _ = call
        compared = outer or call
        key = compared.key(self.rank, self.guard.thread)
        if self.memory is not None and algorithm in ("auto", "node"):
            kind_code = checks.KINDS.index(kind)
            # A dtype without a fold is only ever copied, so the kernels take it as bytes.
            dtype_code = FOLD_CODES.get(flat.dtype, checks.BYTES)
            divisor = self.size if op == "mean" else 1
            work = kind_code, dtype_code, checks.FOLDS[op], divisor, root, flat, key, self.size
            # A caller that names "node" must get shared memory, even where MPI is faster.
            status = self.memory.native.collective(*work, source, allows_mpi=algorithm == "auto")
            if self.log.was_on:
                # With a source `flat` may be only one chunk, so the log takes the call's array.
                self.log.call_in_memory(kind, op, flat if source is None else call.x, status)
            # Tuning has found MPI faster for this size. The ranks have compared the call.
            if status == node.FOR_MPI:
                self.run_mpi(flat, op)
                return
        else:
            status = self.runner.run(key, kind, flat, op, root, algorithm, source)
        if status:
            # `fail` returns if only some ranks had GPU arrays. They try again with host copies.
            self.fail(status, compared)
            self.checked_calls += 1  # the GPU ranks count their second try, and counts must agree
            self.run(call, flat, outer, source)

    def run_mpi(self, x: Array, op: str) -> None:
        """Finish an all-reduce of a contiguous array, which the node has left to MPI."""
        # Order "K" gives a view also of an array in Fortran order, so the result lands in x.
        runner.run_library(self.transport, x.ravel(order="K"), op)

    def run_compressed(
        self, call: CallRecord, bucket: CompressedCall, arrays: Buffers, random_key: int
    ) -> None:
        """As `run`, in a wire format."""
        self.checked_calls += 1
        key = call.key(self.rank, self.guard.thread)
        # A loop, since `fail` returns when the call must be tried again.
        while status := self.runner.run_compressed(key, bucket, arrays, random_key):
            self.fail(status, call)
            self.checked_calls += 1  # as in `run`

    def run_list(self, call: CallRecord, arrays: tuple[Array, ...]) -> None:
        """As `run`, for the means of f32 arrays among ranks that share memory.

        One call for all arrays saves both their packing and a comparison for each.
        """
        assert self.memory is not None
        self.checked_calls += 1
        if self.log.was_on:
            nbytes = sum(x.nbytes for x in arrays)
            self.log.call("allreduce", "mean", arrays[0].dtype, nbytes, "shared memory, as a list")
        key = call.key(self.rank, self.guard.thread)
        while status := self.memory.native.mean_of_list(arrays, key):
            self.fail(status, call)
            self.checked_calls += 1  # as in `run`

    def plan(
        self,
        call: CallRecord,
        phase: int,
        build: Callable[[Runner], Schedule],
        details: Any = None,
        folds: tuple[Any, str] = (_BYTE, "sum"),
    ) -> Plan:
        """Return a new plan, which the caller keeps in `plans` under its arguments.

        Args:
            call: what the ranks compare. Its array is a `checks.template`.
            build: makes the schedule. It is called only if there are several ranks.
            details: see `Plan`.
            folds: the dtype and the operation, if the schedule reduces.
        """
        if self.size == 1:
            return Plan(None, call=call, details=details)
        # Only a number is reduced without an array in its record (calls/scalars.py).
        name = f"{call.kind} of a number" if call.op and call.x is None else call.kind
        way = "shared memory" if self.memory is not None else "its only algorithm, over messages"
        self.log.call(name, call.op, None, 0, way)
        return Plan.of(self.runner.executor, python.Routine(build(self.runner), *folds))._replace(
            call=call,
            digest=checks.digest((*call.key(self.rank, self.guard.thread), phase)),
            details=details,
            extra_steps=self.size // RANKS_PER_STEP,
        )

    def run_plan(self, plan: Plan, array: Array, source: Array, shown: Array | None = None) -> None:
        """Compare a plan's call, and run it.

        Args:
            array: the array that the plan writes.
            source: the array that it only reads; NOTHING if it works in place.
            shown: the array that an error message describes.
        """
        # A single rank has no schedule: its result is its input.
        if self._runner is None or plan.routine is None:
            if source is not runner.NOTHING:
                array[...] = source.reshape(array.shape)
            return
        executor = self._runner.executor
        if status := executor.run(plan.routine, plan.digest, (array, source), plan.call.kind):
            # A plan outlives its arrays and keeps only a template, so the report needs `shown`.
            self.fail(status, plan.call._replace(x=shown))

    def allow_repeats(self, plan: Plan, x: Any, out: Any) -> None:
        """Give `rooted_path` the plan of the reduce or gather that has just run on these arrays."""
        # The plan's digest includes the calling thread, and the fast path serves only the owner. A
        # single rank has no routine to repeat, and the Python executor has no fast path.
        if self.size > 1 and not self.guard.thread and (kernels := self.runner.executor.native):
            arguments = (plan.call.kind, x, plan.call.op, plan.call.choice, out)
            kernels.add_rooted(arguments, plan.routine, plan.digest)
            self.rooted_path = kernels.try_rooted

    def complete(self, status: int, kind: str, x: Any, op: Any, root: int, out: Any) -> bool:
        """Finish or fail a call that the fast path has left. False: run it with all checks."""
        if status == node.NOT_HERE:
            return False
        # The fast path keeps no record. For the report, rebuild it from the array that was
        # compared.
        # A reduce-scatter's `out` is only one chunk, and only the root of a reduce or a gather has
        # one. So these calls compare their input.
        compares_input = out is None or kind in ("reduce_scatter", "reduce", "gather")
        compared = foreign.viewed(x if compares_input else out)
        if status == node.FOR_MPI:
            self.guarded(kind, self.run_mpi, compared, op)
            return True
        self.fail(status, CallRecord(kind, compared, op, root))
        return False

    # Failing.

    def fail(self, status: int, call: CallRecord) -> None:
        """Raise the error of a call that ended with this status.

        It returns instead in two cases. If the call has a problem, the caller raises that. If all
        ranks make the same call, but only some on GPUs, their arrays go through host memory from
        then on, and the caller tries again.
        """
        from hpcai.comm.checking import mismatch

        if status == node.NESTED:
            # The other ranks never saw this call, and the counts must stay equal on all ranks.
            self.checked_calls -= 1
            raise nested_error(call.kind, "a collective")
        if status != node.MISMATCH:
            # Only kernels return such a status; the Python executor raises its errors itself.
            failed_executor = self.memory or self.runner.executor
            assert isinstance(failed_executor, node.Node | native.NativeExecutor)
            try:
                failed_executor.raise_failure(status, call.kind)
            except BaseException as error:
                self.guard.failed(error)  # the fast path has not entered the guard
                raise
        # Digests show only that calls differ. All ranks are here, so they can exchange the words.
        description = call.describe(self.calls)
        if self.guard.thread:
            description += f" on thread {threading.current_thread().name!r}"
        calls = mismatch.collect(self.transport, description, call.key(0, self.guard.thread))
        # Another rank's program has ended. This error is then no crash, which would abort the job
        # while that rank may still save. A rank that leaves would find its own side here.
        if call.kind != "leave" and any(side.startswith(checks.LEFT) for side in calls.sides):
            ended_peers.state.has_seen_end = True
        self.mixes_gpu_and_host = calls.differ_only_in_devices
        if self.mixes_gpu_and_host or call.problem is not None:
            return
        # One side means that all calls are equal. A rank's death has then spoiled the comparison,
        # and recovery must see that as a failure.
        if ulfm.enabled() and len(calls.sides) == 1:
            raise RankFailed(
                "all ranks make the same call, but their comparison came out wrong: a rank failed "
                "in it"
            )
        raise RankMismatch(mismatch.report(calls, self.size) + hints.mismatch_advice(calls.sides))

    def note_interruption(self, error: BaseException) -> None:
        """Close the guard if a signal handler raised `error` inside the fast path, not after it.

        Only an error inside leaves the other ranks in the call. After a finished call the
        communicator is still usable.
        """
        if self.native is not None and self.native.interrupted:
            self.guard.failed(error)
