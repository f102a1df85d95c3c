"""Reports of runs: one HTML page, or text for terminals."""
