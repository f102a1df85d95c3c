"""Which stored numbers of an HDF5, NetCDF or Zarr array are missing values.

Attributes state them. An array also has a *fill value*, which the library gives to cells that were
never written, and which may or may not mark a gap. So a run records its rule:

    DEFAULT_FILLS   it does unless it is likely a number, as 0 and 1 are (docs/training/loader.md)
    AS_XARRAY       with named dims it does only where xarray says so; --fill-values chooses this
    STATED_FILLS    the same, but not by choice: so it is warned of, and --weights drops it
    NONZERO_FILLS   it does unless it is 0, and every mark is cast to the array's dtype
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.log import advisory
from hpcai.data.loading.formats.format import AS_XARRAY, DEFAULT_FILLS, NONZERO_FILLS, STATED_FILLS

NETCDF_FILLS = {
    "i1": -127,
    "u1": 255,
    "i2": -32767,
    "u2": 65535,
    "i4": -2147483647,
    "u4": 4294967295,
    "i8": -9223372036854775806,
    "u8": 18446744073709551614,
    "f4": np.float32(9.969209968386869e36),
    "f8": 9.969209968386869e36,
}
"""NetCDF's default fill values. Most integers have one, so it does not make them floats."""

PACKING = "scale_factor", "add_offset"

_STATED = "_FillValue", "missing_value"


class Fills(NamedTuple):
    """What an array says about its missing values.

    Attributes:
        value: its fill value.
        has_dims: whether any of its dims has a name.
        rule: one of those above.
    """

    dtype: np.dtype[Any]
    attributes: Mapping[str, Any]
    value: Any
    has_dims: bool
    rule: str

    @property
    def _is_default(self) -> bool:
        return self.value is not None and bool(self.value == NETCDF_FILLS.get(self.dtype.str[1:]))

    @property
    def _is_in_zarr_2(self) -> bool:
        """Whether the array has the form in which xarray stores _FillValue as the fill value."""
        return "_ARRAY_DIMENSIONS" in self.attributes and self.value is not None

    @property
    def _is_decoded(self) -> bool:
        return any(key in self.attributes for key in (*_STATED, *PACKING))

    @property
    def is_refused(self) -> bool:
        """Whether the fill value is an error, since it lies in integers that stay integers."""
        has_default = self._is_default and self.dtype.itemsize > 1
        return has_default and not (self._is_decoded or self._marks_gaps())

    def _marks_gaps(self) -> bool:
        """Return whether cells with the fill value are missing."""
        is_as_xarray = self.rule in (AS_XARRAY, STATED_FILLS)
        if self._is_in_zarr_2 and not self.value:
            # 0 is also zarr's default. Only packing keeps the lowest number free for gaps.
            is_reserved = self.dtype.kind == "u" and bool(self.attributes.get("add_offset"))
            return is_as_xarray or (self.rule == DEFAULT_FILLS and is_reserved)
        if self._is_in_zarr_2 or (self._is_default and self.dtype.kind == "f"):
            return True
        if not self.value or (self.has_dims and is_as_xarray):
            return False
        is_number = "_FillValue" in self.attributes or self.value == 1  # as in zarr.ones
        if is_number and self.has_dims and self.rule == DEFAULT_FILLS:
            return False
        # As in NetCDF's tools, bytes have no default.
        return not self._is_default or (self._is_decoded and self.dtype.itemsize > 1)

    def marks(self) -> list[Any]:
        """Return the stored values that stand for a missing one, as numbers or arrays."""
        stated = {key: self.attributes[key] for key in _STATED if key in self.attributes}
        if self._marks_gaps():
            stated["_FillValue" if self._is_in_zarr_2 else "fill value"] = self.value
        return [*stated.values()]

    def are_missing(self, stored: Any, mark: np.number[Any]) -> Any:
        """Return where stored numbers equal a mark."""
        code = self.dtype.str[1:]
        # Integers are cast only between signed and unsigned: 1e20 marks no short.
        is_cast = self.dtype.kind == "f" or mark.dtype.str[1:] in (code, code.replace("i", "u"))
        return stored == (mark.astype(code) if is_cast or self.rule == NONZERO_FILLS else mark)

    @advisory(str)
    def warning(self) -> str:
        """Return a warning if the fill value may mean something else; else ""."""
        if self.rule == AS_XARRAY or self.dtype.kind not in "uif" or self.value != self.value:
            return ""
        is_masked = self._marks_gaps()
        meaning = "missing" if is_masked else "numbers"
        start = f"any cells with the fill value {self.value} count as {meaning}"
        if is_masked != self._replace(rule=DEFAULT_FILLS)._marks_gaps():
            return f"{start}, as when this run began. If that is wrong, train a new run"
        is_stated = any(key in self.attributes for key in _STATED)
        is_as_xarray = is_masked == self._replace(rule=AS_XARRAY)._marks_gaps()
        if is_stated or is_as_xarray or self.rule != DEFAULT_FILLS:
            return ""
        is_usual_mark = "999" in str(self.value) or abs(float(self.value)) >= 32767
        may_be_reached = self._is_default and self.dtype.itemsize == 2  # by packing to all 16 bits
        if is_usual_mark and not may_be_reached:
            return ""
        if is_masked:
            advice = "If they are numbers, train with --fill-values xarray"
        else:
            advice = "If they are missing, train with --fill-values xarray and --impute mean"
        return f"{start}, unlike in xarray. {advice} (a loader takes fill_values='xarray')"
