/* Stands in for OpenMP: runs 16 threads one after the other, and adds up their time. */
#include <time.h>

enum { THREADS = 16 };
static int thread;
double shared_seconds;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + 1e-9 * time.tv_nsec;
}

void parallel(void (*task)(void*), void* argument, unsigned threads, unsigned flags) {
    const double began = now();
    for (thread = 0; thread < THREADS; ++thread) task(argument);
    shared_seconds += now() - began;
}

int thread_number(void) { return thread; }
int thread_count(void) { return THREADS; }
