"""PyTorch over hpcai."""
