"""What `hpcai torch` does in place of torchrun: it starts, spawns and ends the program."""
