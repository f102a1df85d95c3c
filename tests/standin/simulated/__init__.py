"""A simulated GPU beneath the real cupy; ../README.md maps its files."""
