"""What every long job needs: a locked folder, elastic checkpoints, signals, events and recovery.

`Run` (run.py) joins the parts. It knows named state, not models: hpcai.train, hpcai.rl,
hpcai.recommend and a user's own loop are its clients.
"""
