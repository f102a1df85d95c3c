"""Which GPUs a rank uses: those of its tracked arrays, since a program need not call `set_device`.

A GPU's number differs between ranks and between starts. So checkpoints name a GPU by its *slot*:
0 for the first on which the rank has tracked an array, 1 for the second, and so on.

A GPU's *offset* is its number minus that of the current GPU. Offsets let a resume guess the slots'
GPUs before any tracked array shows them.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from hpcai.run.tracked import arrays, dtensors, kinds
from hpcai.run.tracked.tree import StateNode, nodes, with_traits

SLOT = "slot "
"""Begins the trait with a saved array's slot. Without it the slot is 0."""


class RankGpus:
    """The GPUs of one rank.

    No method is collective. None makes a CUDA context on another GPU, where the context would take
    memory from another rank.

    Attributes:
        own: the numbers of the GPUs with tracked arrays, in slot order, each with its library.
        saved_offsets: the checkpoint's `offsets`. They stand in while no array shows a slot's GPU.
    """

    def __init__(self) -> None:
        self.own: dict[int, str] = {}
        self.saved_offsets: list[int] = []
        self._made: dict[str, tuple[int, int]] = {}  # slot and GPU of what a resume adds, by path
        self._optimizers: dict[str, list[Any]] = {}  # their parameters' devices at the restore

    def note(self, trees: Mapping[str, StateNode]) -> None:
        """Give a slot to each GPU on which these trees have arrays. Known GPUs keep theirs."""
        self.own |= self._of_arrays(trees)

    def begin_loop(self, trees: Mapping[str, StateNode]) -> None:
        """Find the rank's GPUs again, and move restored state to where the model is.

        A program may call `model.cuda()` between `track` and its loop. The optimizer's state and
        the arrays that the resume has made would otherwise stay behind on another device.
        """
        for path, node in _all_nodes(trees):
            if path in self._optimizers and kinds.is_optimizer(node.source):
                self._follow_parameters(path, node.source)
        present = dict(self._of_arrays(trees))
        # GPUs without arrays lose their slots, and the others keep their order.
        self.own = {gpu: present[gpu] for gpu in self.own if gpu in present} | present
        order = self.by_slot()
        for path, node in _all_nodes(trees):
            # Only PyTorch's tensors can move in place. One that is on the CPU now was put there by
            # the program.
            if path in self._made and "is_cuda" in node.traits:
                slot, gpu = self._made[path]
                # Without `own` GPUs, nothing shows a better place than the resume's guess. A tensor
                # that the program has moved itself stays. Assigning `data` keeps the object, to
                # which the program may refer.
                if self.own and node.source.device.index == gpu != order[slot]:
                    node.source.data = node.source.data.cuda(order[slot])
                    self._made[path] = slot, order[slot]

    def end_resume(self) -> None:
        """Wait for the restored arrays, which any stream may read next, and stop moving them."""
        self.wait()
        self._made.clear()
        self._optimizers.clear()

    def wait(self) -> None:
        """Wait for all streams of the rank's GPUs, since a step may have left work on any stream.

        Tensors on the host need that too: a non-blocking copy may still be filling them.
        """
        for gpu, library in self.own.items():
            if library == "cupy":
                sys.modules["cupy"].cuda.Device(gpu).synchronize()
            else:
                sys.modules["torch"].cuda.synchronize(gpu)

    def by_slot(self, also_used: Iterable[int] = ()) -> list[int]:
        """Return the numbers of all visible GPUs, in slot order.

        The rank's own come first, then `also_used`, then those at the checkpoint's offsets. The
        rest follow, so that a slot has a GPU even if the program has not used one for it yet.
        """
        # A tracked array on a GPU, now or in the checkpoint, shows that the program uses GPUs.
        count, current = _count_and_current(asks_cupy=bool(self.own or self.saved_offsets))
        if not count:
            return []
        own = list(self.own)
        # Without a checkpoint's offsets, slot 0 is the current GPU.
        offsets = self.saved_offsets or [0]
        # Offsets count from the current GPU. But a tracked array shows where slot 0 really is, even
        # without `set_device`, so the other slots keep their distance from that GPU.
        origin = own[0] - offsets[0] if own else current
        others = [(origin + offset) % count for offset in (*offsets[len(own) :], *range(count))]
        # `also_used` is sorted as the checkpoint's slots are, so that these GPUs get theirs again.
        return list(dict.fromkeys([*own, *sorted(also_used, key=others.index), *others]))

    def with_slots(self, tree: StateNode, name: str) -> StateNode:
        """Return a program's tree for saving, with the slot of each array on a GPU as a trait."""
        self.note({name: tree})
        # Slot 0 needs no trait (see SLOT).
        slots = {gpu: f"{SLOT}{slot}" for slot, gpu in enumerate(self.own) if slot}
        return with_traits(tree, name, lambda _, node: slots.get(_gpu_of(node), ""))

    def placed(self, saved: StateNode, name: str, current: StateNode) -> StateNode:
        """Return a saved tree in which the arrays that the program lacks name their device.

        An array that the program has stays on its device. The others, such as a new optimizer's
        moments, go to their parameter's device, else to their slot's GPU, else to the CPU.
        """
        present = dict(nodes(current, name))
        parameters = dtensors.templates(current, name)
        for path, node in present.items():
            if kinds.is_optimizer(node.source):
                self._optimizers[path] = [x.device for x in kinds.parameters_of(node.source)]

        # Lazy, so that a resume without arrays of a GPU does not initialize CUDA.
        @functools.cache
        def slots_of(library: str) -> list[int]:
            if library == "cupy":
                return self.by_slot()
            if not start_cuda():
                return []
            # A model that is tracked only later may be on its GPU already. Allocated memory is a
            # weaker sign than a tracked array, so it counts only while there is none.
            holds_tensors = sys.modules["torch"].cuda.memory_allocated
            return self.by_slot(() if self.own else filter(holds_tensors, self.by_slot()))

        def device_of(path: str, node: StateNode) -> str:
            was_on_gpu = "is_cuda" in node.traits or node.library_name == "cupy"
            # Only arrays have traits. The program may have None at this path, as a placeholder.
            if not was_on_gpu or (path in present and present[path].traits):
                return ""
            # Without its last key, the path of an optimizer's moment is that of the parameter.
            if (parameter := parameters.get(path.rpartition("[")[0])) is not None:
                return f"{arrays.GPU}{parameter.get_device()}"
            # A checkpoint of GPUs may resume on a machine that has none.
            if not (order := slots_of(node.library_name)):
                return ""
            # The rank may see fewer GPUs than at the checkpoint.
            slot = (arrays.number_in(node.traits, SLOT) or 0) % len(order)
            self._made[path] = slot, order[slot]
            return f"{arrays.GPU}{order[slot]}"

        return with_traits(saved, name, device_of)

    def _of_arrays(self, trees: Mapping[str, StateNode]) -> Iterator[tuple[int, str]]:
        """Yield the GPU and the library of each array that the program has placed itself.

        Arrays that a resume has placed do not count, or a wrong guess would confirm itself. For
        that reason an optimizer counts by its parameters, and not by its restored state.
        """
        optimizers = tuple(f"{path}[" for path in self._optimizers)
        for path, node in _all_nodes(trees):
            if kinds.is_optimizer(node.source):
                yield from (
                    (x.device.index, "torch") for x in kinds.parameters_of(node.source) if x.is_cuda
                )
            elif _gpu_of(node) >= 0 and path not in self._made and not path.startswith(optimizers):
                yield _gpu_of(node), node.library_name

    def _follow_parameters(self, path: str, optimizer: Any) -> None:
        """Load an optimizer's state again if its parameters have moved, which moves the state."""
        devices = [x.device for x in kinds.parameters_of(optimizer)]
        if devices != self._optimizers[path]:
            self._optimizers[path] = devices
            # ZeroRedundancyOptimizer's own `state_dict` fails unless all ranks have gathered it.
            local = optimizer.optim if kinds.is_zero_optimizer(optimizer) else optimizer
            local.load_state_dict(local.state_dict())


def offsets(numbers: list[int]) -> list[int]:
    """Return GPUs' numbers relative to the current one, which `set_device` moves with a rank."""
    count, current = _count_and_current(asks_cupy=bool(numbers))
    # Modulo, so that "the next GPU" is offset 1 also for the rank on a node's last GPU.
    return [(gpu - current) % count for gpu in numbers]


def start_cuda() -> bool:
    """Have PyTorch make its GPUs' generators, but no context. Return whether it has GPUs.

    PyTorch initializes CUDA lazily, and a resume may come before the program's first use.
    """
    torch = sys.modules.get("torch")
    if not (torch and torch.cuda.is_available()):
        return False
    torch.cuda.init()
    return True


def _count_and_current(asks_cupy: bool) -> tuple[int, int]:
    """Return the number of visible GPUs and the current one; (0, 0) if CUDA is not in use.

    cupy is asked only if `asks_cupy`, since a program may have imported it without using a GPU.
    """
    torch, cupy = sys.modules.get("torch"), sys.modules.get("cupy")
    if torch and torch.cuda.default_generators:  # empty until CUDA is used
        return len(torch.cuda.default_generators), torch.cuda.current_device()
    if asks_cupy and cupy and cupy.cuda.is_available():
        return cupy.cuda.runtime.getDeviceCount(), cupy.cuda.get_device_id()
    return 0, 0


def _gpu_of(node: StateNode) -> int:
    """Return the GPU of a node in a program's tree; -1 if it is no array on a GPU."""
    if "is_cuda" in node.traits:
        return node.source.device.index
    return node.source.device.id if "cupy" in node.traits else -1


def _all_nodes(trees: Mapping[str, StateNode]) -> Iterator[tuple[str, StateNode]]:
    for name, tree in trees.items():
        yield from nodes(tree, name)
