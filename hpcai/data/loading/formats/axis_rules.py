"""The ways in which a run may depart from the usual reading of axes.

Its axes list them as "rules" (see axes.py). A new run has none. They decide which samples and cells
a model sees, so they stay with it: in a resume, under --weights and in predictions.
"""

CELLS_BY_DIM = "cells_by_dim"
"""A file has one coordinate for each name of a dim, which alone matches cells and members."""

RAW_TIMES = "raw_times"
"""Times are compared in the units of their files, not in seconds."""

TIME_BY_NAME_PART = "time_by_name_part"
"""A dim counts time if its name has the word, as probe_time does, and not by CF's attributes."""

TIME_LAST = "time_last"
"""Predictions without --lead put the time last among the samples' dims, whatever --sample-dim says.
"""

NO_AXIS_ATTRIBUTES = "no_axis_attributes"
"""A Dataset of xarray is read without `axis` and `positive`, which changes its fingerprint too."""

FIELDS_ON_MAPS = "fields_on_maps"
"""An ensemble is on a grid only if it has two dims of a map."""

UNDATED_SNAPSHOTS = "undated_snapshots"
"""Predictions do not order the members of a snapshot by the time that its file states."""
