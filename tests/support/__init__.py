"""What tests share, and the programs behind the targets of make."""
