"""One module for each package. It imports the package, and PyTorch, only inside its functions."""
