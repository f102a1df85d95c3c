"""The energy counters of NVIDIA GPUs, read with nvidia-ml-py."""

from __future__ import annotations

from hpcai.monitor.energy import Counter, Unmeasured


def gpu(pci_bus_id: str) -> list[Counter]:
    """Return the counter of the GPU with this PCI address.

    Raises: Unmeasured if it has none that can be read.
    """
    try:
        import pynvml
    except ImportError:
        raise Unmeasured("GPUs are measured with nvidia-ml-py: pip install nvidia-ml-py") from None

    try:
        pynvml.nvmlInit()
        handle = pynvml.nvmlDeviceGetHandleByPciBusId(pci_bus_id)
        pynvml.nvmlDeviceGetTotalEnergyConsumption(handle)  # fail now if it cannot be read
    except pynvml.NVMLError as error:
        raise Unmeasured(f"GPU {pci_bus_id} reports no energy: {error}") from None

    def read() -> int:
        """Return microjoules. NVML counts millijoules since the driver was loaded."""
        try:
            return 1000 * int(pynvml.nvmlDeviceGetTotalEnergyConsumption(handle))
        except pynvml.NVMLError as error:
            raise OSError(str(error)) from None

    return [Counter("gpus", pci_bus_id, read)]
