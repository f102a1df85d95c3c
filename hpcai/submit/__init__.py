"""`python -m hpcai.submit`: writes a batch script for Slurm or PBS, checks it, submits it and
follows its log.
"""
