"""Print the folder of hpcai.h and hpcai.f90, as in: mpicc -I "$(hpcai coupling)" solver.c"""

import argparse
from pathlib import Path

from hpcai.common.commands import as_typed

if __name__ == "__main__":
    argparse.ArgumentParser(as_typed("hpcai.coupling"), description=__doc__).parse_args()
    print(Path(__file__).parent)
