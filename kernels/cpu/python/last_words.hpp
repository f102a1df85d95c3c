// Ends a process that crashes with a line for its user, around a call that is known to be risky.
#pragma once

#include <signal.h>
#include <unistd.h>

#include <iterator>
#include <string>

namespace hpcai::cpu::last_words {

constexpr int kCrashes[] = {SIGSEGV, SIGBUS, SIGABRT};

inline std::string line;
inline struct sigaction earlier[std::size(kCrashes)];

// It exits and does not crash on, so that no library's backtrace follows the line.
inline void on_crash(int) {
    if (::write(STDERR_FILENO, line.data(), line.size()) < 0) {  // that cannot be reported
    }
    ::_exit(1);
}

// Set the line, or with an empty one restore the earlier handlers. Calls must alternate.
inline void set(const char* words) {
    struct sigaction action = {};
    action.sa_handler = on_crash;
    if (*words) line = words;
    for (std::size_t i = 0; i < std::size(kCrashes); ++i)
        sigaction(kCrashes[i], *words ? &action : &earlier[i], *words ? &earlier[i] : nullptr);
}

}  // namespace hpcai::cpu::last_words
