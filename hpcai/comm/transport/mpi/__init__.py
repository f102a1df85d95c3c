"""The transport over the MPI library, with ULFM for ranks that fail."""
