"""Trains and resumes a seeded family of small files and own models, on releases and on this tree.

    python -m tests.support.family --release FOLDER [--release FOLDER] [--tree FOLDER] [NAME ...]

Each FOLDER holds a package `hpcai`, and a NAME may have wildcards. The comparison fails unless:

1. Each run that a release has stored resumes on the tree as under that release: with the same
   samples and steps, and to the same losses and error.
2. No fresh run on the tree is refused or clearly worse than under the best release. Neither a
   warning nor the changelog excuses it, since the unchanged command would learn worse.

A run's *error* is not taken from its summary. That depends on how the version has read the files:
which samples it tests on, whether -999 counts as a value, or 0 as missing. Instead the run predicts
a *probe*, a second draw of the member's data in the same format, without gaps. The error is the
RMSE against the values that were drawn, in units of their standard deviation on each level, and of
the worst variable. So 0 is exact, and predicting the mean gives 1.

    members    the table of all members
    problems   their data, as Datasets of xarray
    files      the ways in which a Dataset is stored, or given to `fit`
    models     the users' own models
    member     a member's record, its files, and the error of its predictions
    worker     the process in which a version of hpcai trains
    versions   starts the workers, and caches what releases give
    verdicts   the two rules above
"""
