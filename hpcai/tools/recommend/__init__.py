"""Recommendations by matrix factorization, on embedding tables that are sharded over ranks."""
