"""`hpcai doctor --kernels`: kernels against their references, and collectives on each transport.

report.py starts worker.py for each part of the check, and again after a crash. The cases are in
table.py and collectives.py. A new kernel needs a row in table.py.
"""
