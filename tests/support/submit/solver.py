"""A program in C with its own checkpoints, which knows nothing of hpcai."""

import os
import struct
import subprocess

from tests.support.command import MPIRUN

SOURCE = r"""
#include <mpi.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static volatile sig_atomic_t asked;
static void note(int number) { asked = 1; }

// solver PREFIX SLOW-ALLOCATIONS [--restart FILE]: sums 1 to 10000; on SAVE_SIGNAL it saves and exits.
int main(int argc, char **argv) {
    int rank, ranks;
    long state[2] = {0, 0};  // step, sum
    const char *restarts = getenv("SLURM_RESTART_COUNT");
    signal(SAVE_SIGNAL, note);
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    if (argc == 5 && fread(state, sizeof state, 1, fopen(argv[4], "rb")) != 1) return 3;
    MPI_Barrier(MPI_COMM_WORLD);
    if (rank == 0) fprintf(stderr, "%d ranks begin at step %ld\n", ranks, state[0]);
    int leaves = 0;
    while (state[0] < 10000 && !leaves) {
        state[1] += ++state[0];
        if (atoi(restarts ? restarts : "0") >= atoi(argv[2])) continue;
        usleep(200000);
        leaves = asked;
        MPI_Allreduce(MPI_IN_PLACE, &leaves, 1, MPI_INT, MPI_MIN, MPI_COMM_WORLD);
        if (rank == 0 && (leaves || state[0] % SAVE_EVERY == 1)) {
            char name[4096];
            snprintf(name, sizeof name, "%s%ld.chk", argv[1], state[0]);
            FILE *file = fopen(name, "wb");
            fwrite(state, sizeof state, 1, file);
            fclose(file);
        }
    }
    if (rank == 0 && !leaves) fprintf(stderr, "the sum is %ld\n", state[1]);
    return MPI_Finalize();
}
"""

PREFIX = """it's "$HOME" $(touch canary) """
RESULT = "the sum is 50005000"


def build(folder, slow_allocations, save_signal="USR2", save_every=50):
    """Compile it, and return the words of hpcai submit. It runs slowly in its first allocations."""
    (folder / "solver.c").write_text(SOURCE)
    macros = [f"-DSAVE_SIGNAL=SIG{save_signal or 'USR2'}", f"-DSAVE_EVERY={save_every}"]
    compiler = MPIRUN.with_name("mpicc")
    subprocess.run([compiler, *macros, "solver.c", "-o", "solver"], cwd=folder, check=True)
    options = [f"--checkpoints={PREFIX}*.chk", "--restart-args=--restart {checkpoint}"]
    if save_signal:
        options.append(f"--save-signal={save_signal}")
    return [*options, "--", "./solver", PREFIX, str(slow_allocations)]


def write_checkpoint(folder, step):
    """Leave the checkpoint of an earlier job. A later step has a later time."""
    path = folder / f"{PREFIX}{step}.chk"
    path.write_bytes(struct.pack("ll", step, sum(range(step + 1))))
    os.utime(path, (step, step))


def saved_steps(folder):
    return sorted(int(path.stem.removeprefix(PREFIX)) for path in folder.glob("*.chk"))
