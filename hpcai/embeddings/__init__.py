"""Embedding tables whose rows are sharded over ranks: lookups, sparse updates and checkpoints."""
