/* A solver for tests; grid.py and grid.f90 do the same. u starts as seed + 10 i + j, and a step adds f. The action `order` makes
 * the last rank misbehave. argv[1] makes a declaration wrong. */
#include <math.h>
#include <signal.h>

#include "hpcai.h"

enum { ROWS = 6, COLUMNS = 4 };
enum { TRUNCATE = 1, TERMINATE, DIVERGE, GIVE_NAN, DIE, FREEZE, LEAVE, EXIT, NAN_REWARD };

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    MPI_Comm comm;
    hpcai_solver *solver = hpcai_connect(&comm);
    const char *fault = argc > 1 ? argv[1] : "";
    int rank, size, command, seed = 0, status = HPCAI_RUNNING, now = 0;
    MPI_Comm_rank(comm, &rank);
    MPI_Comm_size(comm, &size);
    int first = ROWS * rank / size, n = ROWS * (rank + 1) / size - first;
    static double u[2][ROWS + 2][COLUMNS + 2];
    static float f[ROWS][COLUMNS + 4];
    int32_t order = 0;
    int64_t counts[2] = {0, hpcai_group(solver)};
    hpcai_block cells = {2, {ROWS, COLUMNS}, {first, 0}, {n, COLUMNS}, {1, 1}}, forces = cells;
    hpcai_block one = {1, {1}, {0}, {1}, {0}}, two = {1, {2}, {0}, {2}, {0}};
    forces.halo[0] = 0, forces.halo[1] = 2;
    if (!strcmp(fault, "outside")) cells.start[1] = 1;
    hpcai_array(solver, "u", HPCAI_OBSERVATION, HPCAI_F64, u[now], cells);
    hpcai_array(solver, "counts", HPCAI_OBSERVATION, HPCAI_I64, counts, two);
    hpcai_array(solver, "f", HPCAI_ACTION, HPCAI_F32, f, forces);
    hpcai_array(solver, "order", HPCAI_ACTION, HPCAI_I32, &order, one);
    double reward = rank + 1.0;
    while ((command = hpcai_exchange(solver, reward, status, &seed)) != HPCAI_STOP) {
        int reset = command == HPCAI_RESET, own = reset || rank < size - 1 ? 0 : order;
        if (own == DIE) raise(SIGKILL);
        if (own == EXIT) exit(3);
        if (own == FREEZE) raise(SIGSTOP);
        if (!reset && order == LEAVE) break;
        MPI_Barrier(comm);
        for (int i = 0; i < n; i++)
            for (int j = 0; j < COLUMNS; j++)
                u[!now][i + 1][j + 1] = reset ? seed + 10.0 * (first + i) + j : u[now][i + 1][j + 1] + f[i][j + 2];
        now = !now;
        hpcai_array(solver, "u", HPCAI_OBSERVATION, HPCAI_F64, u[now], cells);
        if (own == GIVE_NAN) u[now][n][COLUMNS] = NAN;
        if (!reset) reward = own == NAN_REWARD ? NAN : rank + 1.0;
        counts[0] = reset ? 0 : counts[0] + 1;
        status = own <= DIVERGE ? own : HPCAI_RUNNING;
    }
    MPI_Finalize();
    return 0;
}
