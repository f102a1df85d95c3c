"""Reducers: functions that average one flat array, with a state that the caller keeps."""
