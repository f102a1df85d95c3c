"""Runs a program that exits at its stops again and again, until it ends: PROGRAM ARGUMENT ..."""

import runpy
import sys

sys.argv.pop(0)
while True:
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
        break
    except SystemExit as stop:
        if stop.code != 3:
            raise
