"""`hpcai submit`: write a batch script for Slurm or PBS, check it, submit it and follow its log.

Whether a job is requeued is decided in decision.py, by one table of rules.

On the login node:
    __main__.py    the command and its options; begin with `_submit`
    checks.py      refuses a job that would fail; also walltime.py, pattern.py and site_file.py
    sweep.py       --sweep: the tasks of an array job
    script.py      writes the batch script; bash.py checks and quotes its texts
    logs.py        prints the logs for --follow

In the job, bash runs the commands, and Python decides:
    job.sh         starts the ranks; with schedulers.sh and relay.sh, and printed by job.py
    plan.py        launcher, binding and device; from allocation.py, launchers.py and library.py
    supervise.py   gathers the facts for decision.py, and keeps the job's record
    decision.py    finish, retry or requeue
    restart.py     --checkpoints: from which one a program restarts, and when it falls back
    search.py      which checkpoint is the newest; globbing.py expands the pattern
    writing.py     whether a checkpoint is being written, so that a kill must wait
    answer.py      the format in which Python answers job.sh

In both:
    schedulers.py  the table of batch systems, whose rows use slurm.py and pbs.py
    request.py     the settings of a job, and the facts that job.sh reports
    gpus.py        makes the reserved GPUs and --device agree
    host_commands.py  runs sbatch, qstat and their like
    durations.py   times in Slurm's notation

The ranks' side of a preemption is in hpcai/run/queue.
"""
