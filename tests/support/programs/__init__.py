"""Runs, stops and resumes PyTorch programs and scripts on 2 ranks, on releases and on this tree.

    python -m tests.support.programs --release FOLDER [--release FOLDER] [--tree FOLDER] [NAME ...]

Each FOLDER holds a package `hpcai`, and a NAME may have wildcards. A program notes *facts*: the
samples of each epoch on each rank, its final weights, and how each start ended. The comparison
fails unless the tree has the facts of each release:

1. in an undisturbed run;
2. if the release has stopped the program, and the tree resumes it;
3. if the tree has stopped it, and resumes it.

Neither a warning nor the changelog excuses a difference. Only the table does, where it says that
a release was itself wrong in that program.

    table       all programs, and the faults of releases
    loops       own loops in a Run
    frameworks  Trainer and Lightning
    scripts     scripts that work on past a short timeout, each in a launch of its own
    cell        the folder of one run, with its facts
    worker      starts many runs in one launch
    verdicts    the rules above
"""
