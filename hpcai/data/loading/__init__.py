"""The loader: batches from files that may outgrow memory, each sample once an epoch on any number
of ranks.
"""
