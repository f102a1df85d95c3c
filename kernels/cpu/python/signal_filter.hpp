// Lets a rank's child survive the signals that stop a run; see hpcai/common/handlers.py. Python
// cannot do this, since its handlers are not told who sent a signal.
#pragma once

#include <fcntl.h>
#include <signal.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <string>
#include <vector>

namespace hpcai::cpu::signal_filter {

inline pid_t parent;
inline pid_t rank;
inline char table_path[64];

// A handler such as faulthandler's passes the signal on to the filter that it has replaced. So a
// later filter of the same signal is another function, with a previous action of its own.
constexpr int kLayers = 6;
inline struct sigaction previous[kLayers][NSIG];
inline int layers[NSIG];

// Return the descriptor of a new table, whose byte N is 1 while the rank answers signal N.
inline int make_table() {
    constexpr unsigned kCloseOnExec = 1;
    return int(syscall(SYS_memfd_create, "hpcai-signals", kCloseOnExec));
}

// The path leads through the rank's folder in /proc, so a rank that has ended answers nothing.
inline bool rank_answers(int number) {
    const int table = open(table_path, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
    if (table < 0) return false;
    char flag = 0;
    const bool answers = pread(table, &flag, 1, number) == 1 && flag == 1;
    close(table);
    return answers;
}

template <int kLayer>
void on_signal(int number, siginfo_t* info, void* context) {
    const int saved_errno = errno;
    const pid_t sender = info->si_pid;
    const bool is_own = sender == parent || sender == rank || sender == getpid();
    if (is_own || !rank_answers(number)) {
        const struct sigaction& action = previous[kLayer][number];
        if (action.sa_handler == SIG_DFL) {
            sigaction(number, &action, nullptr);
            raise(number);
        } else if (action.sa_flags & SA_SIGINFO) {
            action.sa_sigaction(number, info, context);
        } else {
            action.sa_handler(number);
        }
    }
    errno = saved_errno;
}

inline constexpr std::array<void (*)(int, siginfo_t*, void*), kLayers> kFilters = {
    on_signal<0>, on_signal<1>, on_signal<2>, on_signal<3>, on_signal<4>, on_signal<5>};

// Put the filter before the present actions of these signals.
inline void install(const std::vector<int>& numbers, pid_t parent_pid, const std::string& path) {
    parent = parent_pid;
    rank = std::atoi(path.c_str() + std::strlen("/proc/"));
    table_path[path.copy(table_path, sizeof table_path - 1)] = 0;
    for (const int number : numbers) {
        struct sigaction action;
        if (sigaction(number, nullptr, &action) != 0) continue;
        if (action.sa_handler == SIG_IGN || layers[number] == kLayers) continue;
        if (std::count(kFilters.begin(), kFilters.end(), action.sa_sigaction)) continue;
        const int layer = layers[number]++;
        previous[layer][number] = action;
        action.sa_flags |= SA_SIGINFO | (action.sa_handler == SIG_DFL ? SA_RESTART : 0);
        action.sa_sigaction = kFilters[layer];
        sigaction(number, &action, nullptr);
    }
}

}  // namespace hpcai::cpu::signal_filter
