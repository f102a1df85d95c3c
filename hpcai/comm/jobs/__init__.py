"""The start and the end of a job, host programs, commands, and ranks that fail."""
