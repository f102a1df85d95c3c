"""Recovery from failed ranks: the run continues without them, or with replacements."""
