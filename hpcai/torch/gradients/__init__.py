"""The gradients of DDP and FSDP2, reduced and compressed by hpcai's engine."""
