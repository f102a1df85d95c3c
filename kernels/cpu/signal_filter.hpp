// Lets a rank's child survive the signals that stop a run; see hpcai/core/handlers.py. Python
// cannot do this, since its handlers are not told who sent a signal.
#pragma once

#include <fcntl.h>
#include <signal.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <string>
#include <vector>

namespace hpcai::cpu::signal_filter {

inline pid_t parent;
inline char table_path[64];
inline struct sigaction previous[NSIG];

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

inline void on_signal(int number, siginfo_t* info, void* context) {
    const int saved_errno = errno;
    const bool is_own = info->si_pid == parent || info->si_pid == getpid();
    if (is_own || !rank_answers(number)) {
        const struct sigaction& action = previous[number];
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

// Put the filter before the present actions of these signals, which the caller has blocked.
inline void install(const std::vector<int>& numbers, pid_t parent_pid, const std::string& path) {
    parent = parent_pid;
    table_path[path.copy(table_path, sizeof table_path - 1)] = 0;
    for (const int number : numbers) {
        struct sigaction action;
        if (sigaction(number, nullptr, &action) != 0) continue;
        if (action.sa_handler == SIG_IGN || action.sa_sigaction == on_signal) continue;
        previous[number] = action;
        action.sa_flags |= SA_SIGINFO | (action.sa_handler == SIG_DFL ? SA_RESTART : 0);
        action.sa_sigaction = on_signal;
        sigaction(number, &action, nullptr);
    }
}

}  // namespace hpcai::cpu::signal_filter
