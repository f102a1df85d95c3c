"""Private training (DP-SGD): secret randomness, the step, its data, and the ledger of the privacy
that a run has spent.
"""
