"""What the benchmarks share, one job to a module.

    cli         the argument parser
    cores       binding ranks to cores
    jobs        MPI jobs that live at the same time and work in turn
    link        the rate and the bytes of a link of two_hosts.sh
    machine     the line that describes the machine
    output      Markdown tables, printing on rank 0, silencing a run, plots
    processes   mpirun's command line, and Gloo among the ranks
    records     files of JSON lines that let a long benchmark resume
    stats       paired ratios and their confidence interval
    timing      interleaved timing
    training    replicas for steps without the training loop

Importing the package does not load numpy, so a benchmark can set OMP_NUM_THREADS afterwards.
"""

# bench/versions.py imports this name from here in both of the checkouts that it compares.
from hpcai.bench.sizes import size_of

__all__ = ["size_of"]
