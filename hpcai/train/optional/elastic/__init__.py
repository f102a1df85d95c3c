"""Recovery from failed ranks: the run continues without them, or with replacements.

comm/jobs/rank_failure.py notices a failure; recover.py decides how the run continues; spares.py and
newcomers.py bring replacements.
"""
