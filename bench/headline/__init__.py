"""README's figures: one run measures all of them, and the pages are written from its record.

__main__.py     the command
measure.py      the parts of a run
steps.py        PyTorch programs under torchrun and under hpcai
on_ranks.py     what a job's ranks time
record.py       the results, as bench/results/headline.json stores them
rows.py         a summary's rows: wins, ties and limits
pages.py        the tables of README, speed.md and results/headline.md
picture.py      docs/speed.png
"""
