"""What every long job needs: a locked folder, elastic checkpoints, signals, events and recovery.

    run.py       `Run`, the class for a user's own loop
    program.py   takes a resumed program back to its checkpoint, by loops.py, epoch_loop.py
                 and tracked/
    epochs.py    its batches, from feeds.py and data_loaders.py
    steps.py     counts steps, and ends each with an all-reduce; also for rl and recommend
    job.py       `Job`: the folder, lock, signals, saving and events; also for hpcai.train

The other files are the parts of a job. All know named state, not models.
"""
