/* The solver of bench/coupling.py: solver ROWS SLEEP_US. It observes ROWS x 256 doubles with a halo, which each step rewrites.
 * A step also sleeps up to twice SLEEP_US, longer in higher groups. Its reward is the seconds of the step's own work. */
#include <math.h>

#include "hpcai.h"

enum { COLUMNS = 256, PLAIN_TAG = 1 };

static double work(double (*u)[COLUMNS + 2], int rows, double value) {
    double began = MPI_Wtime();
    for (int i = 1; i <= rows; i++)
        for (int j = 1; j <= COLUMNS; j++) u[i][j] = value + j;
    return MPI_Wtime() - began;
}

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    MPI_Comm comm;
    hpcai_solver *solver = hpcai_connect(&comm);
    int rank, size, seed = 0, all = atoi(argv[1]), sleep_us = atoi(argv[2]);
    MPI_Comm_rank(comm, &rank);
    MPI_Comm_size(comm, &size);
    int first = all * rank / size, rows = all * (rank + 1) / size - first;
    double(*u)[COLUMNS + 2] = calloc((size_t)rows + 2, sizeof *u), action[2] = {0}, seconds = 0;
    hpcai_array(solver, "u", HPCAI_OBSERVATION, HPCAI_F64, u, (hpcai_block){2, {all, COLUMNS}, {first}, {rows, COLUMNS}, {1, 1}});
    hpcai_array(solver, "action", HPCAI_ACTION, HPCAI_F64, action, (hpcai_block){.ndim = 1, .shape = {2}, .count = {2}});
    MPI_Datatype interior;
    MPI_Type_vector(rows, COLUMNS, COLUMNS + 2, MPI_DOUBLE, &interior);
    MPI_Type_commit(&interior);
    while (hpcai_exchange(solver, seconds, HPCAI_RUNNING, &seed) != HPCAI_STOP) {
        seconds = work(u, rows, action[0]);
        if (sleep_us) usleep((unsigned)(sleep_us * (0.25 + 0.25 * (hpcai_group(solver) % 4) + 0.75 * rand() / RAND_MAX)));
        /* The rivals: action[1] steps by MPI_Send of the interior, or -action[1] steps of as many contiguous bytes. */
        if (fabs(action[1]) < 2) continue;
        seconds = 0;
        for (int step = 0; step < fabs(action[1]); step++) {
            MPI_Recv(action, 1, MPI_DOUBLE, 0, PLAIN_TAG, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
            seconds += work(u, rows, action[0]);
            if (action[1] > 0) MPI_Send(&u[1][1], 1, interior, 0, PLAIN_TAG, MPI_COMM_WORLD);
            else MPI_Send(u, rows * COLUMNS, MPI_DOUBLE, 0, PLAIN_TAG, MPI_COMM_WORLD);
        }
    }
    MPI_Finalize();
    return 0;
}
