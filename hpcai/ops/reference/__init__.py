"""Short reference implementations in plain numpy. Tests compare the fast kernels with them."""
