"""`hpcai torch --check-resume`: measures whether a program resumes exactly.

Each entry imports only those below it:

starts.py       what each start of the check does after an optimizer's step, and at its end
verdicts.py     the comparison, and its results with their exit codes
check_files.py  keeps the check away from other files, and returns its own to the moment of the save
sudden_exits.py reports the exits that raise no exception
sketches.py     a few numbers that stand for the weights
"""
