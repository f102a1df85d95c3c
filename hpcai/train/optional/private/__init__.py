"""Private training (DP-SGD): secret randomness, the step, its data, and the privacy ledger."""
