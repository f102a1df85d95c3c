// Time, for the waits of collectives.
#pragma once
#include <time.h>

namespace hpcai::cpu {

// a longer pause counts as this many seconds: all ranks were suspended, or this rank had no core
constexpr double kMaxCountedPause = 1;
// seconds between two checks for signals, each of which takes the GIL
constexpr double kSignalInterval = 0.05;

// Seconds; by default as Python's time.monotonic counts them.
inline double now(clockid_t clock = CLOCK_MONOTONIC) {
    timespec t;
    clock_gettime(clock, &t);
    return double(t.tv_sec) + 1e-9 * double(t.tv_nsec);
}

// For less than a second. A signal ends the sleep early.
inline void sleep_for(double seconds) {
    const timespec length{0, long(1e9 * seconds)};
    nanosleep(&length, nullptr);
}

}  // namespace hpcai::cpu
