"""Preemption for Lightning and Trainer, which have a loop and checkpoints of their own."""
