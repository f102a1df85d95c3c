"""The trainer behind `python -m hpcai.train` and `hpcai.fit`. Read loop.py first.

__main__.py, api.py     the command, and `fit`
loop.py                 the story: data, model, mesh and optimizer, then the steps
options/                each option's declaration, the parser, and which options work together
settings.py             the checked options, and what follows from them; every part reads these
planning/               the defaults that depend on the device, the data or a checkpoint
setup/                  loads the data, checks the memory, and chooses --compress auto
builders/               model, optimizer and reducers, also from a user's own objects
replica.py, buckets.py  this rank's layers, its place in the mesh, its strategy and its buckets
start.py, checkpoints/  resume a run or begin afresh; what a checkpoint holds
training.py, history.py `Training`, `Callback` and `load_batch`; progress and the epochs' results
step.py, step_sums.py   forward, backward, the mean over ranks, and the update
epoch.py                between steps: evaluations, checkpoints and signals; then the results
held_out.py             an evaluation
preemptible_work.py     how a signal ends an evaluation, or the loading of a batch
state/                  a replica's arrays, saved, restored or moved to other ranks
reporting/              progress, metrics, summary and plots
optional/               features that are loaded only if an option asks for them
rehearsal/              --dry-run and --find-lr
"""
