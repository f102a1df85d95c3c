"""PyTorch modules as models of `hpcai.fit` and `hpcai.train`."""
