"""`hpcai submit`: write a batch script for Slurm or PBS, check it, submit it and follow its log."""
