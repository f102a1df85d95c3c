"""The record of a call, the checks of its arguments, and the report of calls that differ."""
