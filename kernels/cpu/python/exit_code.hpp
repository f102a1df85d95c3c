// Replaces the exit code 1 of this process. Python tells its exit functions no code, and
// frameworks turn any exception into that one.
#pragma once

#include <stdlib.h>
#include <unistd.h>

namespace hpcai::cpu {

// From now on exit with `code` in place of 1. Forked children keep theirs. It needs glibc.
inline void replace_failure_code([[maybe_unused]] int code) {
#ifdef __GLIBC__
    static int replacement = 1;
    static pid_t process = 0;
    replacement = code;
    process = ::getpid();
    [[maybe_unused]] static const int registered = ::on_exit(
        [](int status, void*) {
            // glibc goes on with the remaining exit handlers, and takes the last code.
            if (status == 1 && replacement != 1 && ::getpid() == process) ::exit(replacement);
        },
        nullptr);
#endif
}

}  // namespace hpcai::cpu
