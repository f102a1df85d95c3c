"""The transport between the ranks of one node."""
