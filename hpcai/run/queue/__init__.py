"""A run in a batch queue: preemption signals, the requeue, and whose checkpoint continues."""
