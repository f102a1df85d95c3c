"""What tests share, and the programs behind `make release-check`."""
