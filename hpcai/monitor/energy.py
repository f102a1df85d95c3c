"""Energy measured by the hardware counters of processors, memory and GPUs.

Linux has a counter for each package and for memory (RAPL, /sys/class/powercap), which wraps around
at its range. Energy that is not known for certain is reported as not measured, never as an estimate
or as 0.
Source: the kernel's Documentation/power/powercap/powercap.rst.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

POWERCAP = Path("/sys/class/powercap")

READ_S = 20.0
"""The longest interval between two readings of the counters.

The shortest ranges last a minute at full power.
"""

MAX_WATTS = 1000.0
"""The largest power of a package.

If a counter may have wrapped around twice between two readings, energy is not measured.
"""

PACKAGE = re.compile(r"package-\d+(-die-\d+)?")


class Counter(NamedTuple):
    """A counter of energy.

    Attributes:
        source: "processors", "memory" or "gpus".
        name: unique on its machine.
        read: returns microjoules, or raises OSError.
        range_uj: where the counter wraps around; None if it never does.
    """

    source: str
    name: str
    read: Callable[[], int]
    range_uj: int | None = None


class Reading(NamedTuple):
    """A meter's totals.

    Attributes:
        joules: by source and name of the counter.
        why_not: why energy is not measured; empty if it is.
    """

    joules: Mapping[tuple[str, str], float]
    why_not: str = ""


class Unmeasured(Exception):
    """Energy cannot be measured; the text says why."""


def rapl(folder: Path = POWERCAP) -> list[Counter]:
    """Return the counters of all packages and of memory.

    Other zones are parts of these, or contain them.

    Raises: Unmeasured if there are no counters, or if they cannot be read.
    """
    # A machine may have two interfaces to the same counters.
    by_interface: dict[str, list[Counter]] = {}
    zones = sorted(folder.glob("*:*")) if folder.is_dir() else []
    for zone in zones:
        try:
            name = (zone / "name").read_text().strip()
            if PACKAGE.fullmatch(name) or name == "dram":
                interface, _, _ = zone.name.partition(":")
                by_interface.setdefault(interface, []).append(_counter(zone, name))
        except PermissionError:
            raise Unmeasured(
                f"only root may read {zone}/energy_uj; an administrator can allow it: chmod a+r"
            ) from None
        except (OSError, ValueError) as error:
            raise Unmeasured(f"{zone} cannot be read: {error}") from None
    for _, counters in sorted(by_interface.items()):
        if any(counter.source == "processors" for counter in counters):
            return counters
    raise Unmeasured(
        f"this machine shows no counters of energy in {folder}, as is usual for virtual machines"
    )


def _counter(zone: Path, name: str) -> Counter:
    """Return the RAPL counter in the sysfs folder `zone`, whose name is "dram" or a package's.

    Raises: OSError or ValueError if it cannot be read.
    """
    counter = Counter(
        source="memory" if name == "dram" else "processors",
        name=zone.name,
        read=lambda: int((zone / "energy_uj").read_text()),
        range_uj=int((zone / "max_energy_range_uj").read_text()),
    )
    counter.read()  # fail now if it cannot be read
    return counter


class Meter:
    """Adds up energy from its creation on.

    A thread reads the counters, so that no wrap-around is missed.
    """

    def __init__(
        self, *kinds: Callable[[], Iterable[Counter]], clock: Callable[[], float] = time.monotonic
    ):
        """kinds: functions that return counters, or raise Unmeasured."""
        self.clock = clock
        self.why_not = ""
        self._counters = list[Counter]()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        try:
            self._counters = [counter for find in kinds for counter in find()]
            self._last = [counter.read() for counter in self._counters]
            self._read_at = clock()
        except (Unmeasured, OSError, ValueError) as error:
            self.why_not = str(error)
            return
        self._used_uj = [0] * len(self._counters)
        threading.Thread(target=self._poll, daemon=True, name="hpcai energy").start()

    def read(self) -> Reading:
        """Return the energy since the meter was created.

        After a counter has failed, nothing more is measured.
        """
        with self._lock:
            if not self.why_not:
                try:
                    self._advance()
                except Unmeasured as error:
                    self.why_not = str(error)
                except (OSError, ValueError) as error:
                    self.why_not = f"a counter of energy cannot be read any more: {error}"
            if self.why_not:
                return Reading({}, self.why_not)
            pairs = zip(self._counters, self._used_uj, strict=True)
            return Reading({(counter.source, counter.name): used / 1e6 for counter, used in pairs})

    def close(self) -> None:
        """End the thread."""
        self._closed.set()

    def _poll(self) -> None:
        while not self._closed.wait(READ_S):
            if self.read().why_not:
                return

    def _advance(self) -> None:
        """Add each counter's increase since the last reading. Raises: Unmeasured."""
        now = self.clock()
        elapsed_s = now - self._read_at
        max_increase_uj = elapsed_s * MAX_WATTS * 1e6
        for i, counter in enumerate(self._counters):
            current = counter.read()
            if counter.range_uj is not None and max_increase_uj > counter.range_uj:
                raise Unmeasured(
                    f"for {elapsed_s:.0f} s no counter was read, so one may have wrapped around "
                    "twice"
                )
            increase = current - self._last[i]
            if increase < 0:
                if counter.range_uj is None:
                    raise Unmeasured(f"the counter of {counter.name} was set back")
                increase += counter.range_uj  # it has wrapped around
            self._used_uj[i] += increase
            self._last[i] = current
        self._read_at = now


def merge_by_machine(a: Mapping[str, Reading], b: Mapping[str, Reading]) -> dict[str, Reading]:
    """Return the readings of two sets of ranks as one for each machine.

    If any reading is not a measurement, the result has only one such reading.

    >>> first = {"a": Reading({("gpus", "0"): 5.0})}
    >>> merge_by_machine(first, {"a": Reading({("gpus", "0"): 6.0, ("gpus", "1"): 2.0})})
    {'a': Reading(joules={('gpus', '0'): 6.0, ('gpus', '1'): 2.0}, why_not='')}
    """
    readings = [*a.items(), *b.items()]
    reasons = [(reading.why_not, machine) for machine, reading in readings if reading.why_not]
    if reasons:
        why_not, machine = min(reasons)
        return {machine: Reading({}, why_not)}
    merged = {**a, **b}
    for machine in a.keys() & b.keys():
        joules = dict(a[machine].joules)
        for counter, used_joules in b[machine].joules.items():
            joules[counter] = max(used_joules, joules.get(counter, 0.0))
        merged[machine] = Reading(joules)
    return merged


def sum_over_machines(readings: Sequence[tuple[str, Reading]]) -> dict[str, Any]:
    """Return the energy of all machines, as "joules" by source.

    If any machine has no measurement, the result has the reason under "not_measured" instead.
    `readings` has each rank's machine name and reading. Ranks of a machine read the same counters,
    which count once.

    >>> one = Reading({("processors", "package-0"): 5.0})
    >>> sum_over_machines([("a", one), ("a", one), ("b", one)])
    {'joules': {'processors': 10.0}}
    >>> sum_over_machines([("a", one), ("b", Reading({}, "there are no counters"))])
    {'not_measured': 'there are no counters'}
    """
    for _, reading in readings:
        if reading.why_not:
            return {"not_measured": reading.why_not}
    by_source: dict[str, dict[tuple[str, str], float]] = {}
    for machine, reading in readings:
        for (source, name), joules in reading.joules.items():
            counters = by_source.setdefault(source, {})
            counters[machine, name] = max(joules, counters.get((machine, name), 0.0))
    return {"joules": {source: sum(counters.values()) for source, counters in by_source.items()}}


def with_rates(
    totals: dict[str, Any], steps: int, samples: float, grams_per_kwh: float | None = None
) -> dict[str, Any]:
    """Return the result of `sum_over_machines` with joules per step and per sample.

    If the carbon intensity of the electricity is given, it also has grams of carbon dioxide.
    """
    if "joules" not in totals:
        return totals
    joules = sum(totals["joules"].values())
    result = totals | {"whole_joules": joules}
    if steps and samples:
        result["joules_per_step"] = joules / steps
        result["joules_per_sample"] = joules / samples
    if grams_per_kwh is not None:
        joules_per_kwh = 3.6e6
        result["grams_co2"] = joules / joules_per_kwh * grams_per_kwh
    return result
