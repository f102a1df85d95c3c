"""What every long job needs: a locked folder, elastic checkpoints, signals, events and recovery.

    run.py     `Run`, the class for a user's own loop
    loops/     takes a resumed program back to its checkpoint; begin with program.py
    loaders/   the batches of a loop, and their position; begin with epochs.py
    tracked/   the program's objects that a checkpoint holds; begin with state.py
    steps.py   counts steps, and ends each with an all-reduce; also for rl and recommend
    job.py     `Job`: the folder, lock, signals, saving and events; also for hpcai.train
    queue/     preemption signals, and the request for a requeue

The other files are the parts of a job. All know named state, not models.
"""
