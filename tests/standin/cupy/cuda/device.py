"""Devices, as cupy.cuda.Device."""

from __future__ import annotations

from typing import Any

from . import machine, regions


class Device:
    """A device by its number; the current one by default."""

    def __init__(self, device: Any = None):
        self.id = machine.device() if device is None else int(device)
        self._before: list[int] = []

    def __int__(self) -> int:
        return self.id

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Device) and other.id == self.id

    def __repr__(self) -> str:
        return f"<CUDA Device {self.id}>"

    def use(self) -> Device:
        """Make it this thread's current one."""
        machine.use_device(self.id)
        return self

    def __enter__(self) -> Device:
        self._before.append(machine.device())
        self.use()
        return self

    def __exit__(self, *error: object) -> None:
        machine.use_device(self._before.pop())

    def synchronize(self) -> None:
        """Wait for all its streams."""
        with self:
            machine.synchronize()

    @property
    def mem_info(self) -> tuple[int, int]:
        """Free and all bytes."""
        machine.device()
        return regions.total_bytes() - regions.used_bytes(self.id), regions.total_bytes()

    @property
    def compute_capability(self) -> str:
        """As of an H200."""
        machine.device()
        return "90"

    @property
    def pci_bus_id(self) -> str:
        """Made up."""
        machine.device()
        return f"0000:{self.id + 1:02X}:00.0"

    @property
    def attributes(self) -> dict[str, int]:
        """Some of CUDA's."""
        machine.device()
        return {"MultiProcessorCount": 4, "L2CacheSize": 1 << 20, "WarpSize": 32, "MaxThreadsPerBlock": 1024}


def get_device_id() -> int:
    """Return the number of the current device."""
    return machine.device()
