"""The zoo: public packages train a tiny input, under torchrun and under `hpcai torch`.

    make zoo ZOO="nequip monai"

To add a package, write a module in packages/ that defines `PACKAGE`, and run docs/tables.py.
Prefer SGD: Adam would hide a wrong scale of the gradients, and it magnifies their rounding.
"""
