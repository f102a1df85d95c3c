"""What tests share, and the programs behind `make rest`."""
