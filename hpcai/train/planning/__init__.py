"""From options to a `TrainingPlan`.

resolve.py gives the order; each decision returns the values that it chooses.
"""
