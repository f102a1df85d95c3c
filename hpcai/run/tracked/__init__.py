"""The state that a program gives to `Run.track`. Each keyword of that call is a *name*.

kinds.py takes a value apart into a tree (tree.py), and puts it together again. writing.py and
reading.py store trees in a checkpoint, resuming.py and recovering.py fit them to other ranks, and
state.py joins these parts. implicit.py adds what no program names, such as the global random
generators, and live.py the reducers. forgotten.py and rebinding.py find state that no checkpoint
would hold.
"""
