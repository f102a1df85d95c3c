"""The command that checks MPI, the launcher, shared memory and GPUs by trying them."""
