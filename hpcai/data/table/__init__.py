"""CSV tables, from text to features."""
