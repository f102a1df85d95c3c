"""Random histories of GPU work on streams that are early and late at random, compared with the CPU;
see __main__.py.
"""
