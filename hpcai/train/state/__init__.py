"""The persistent state of a replica: saving it, restoring it, and moving it to other ranks."""
