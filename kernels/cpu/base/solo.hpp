// Lets a trial time kernels as a background thread runs them while the program computes.
#pragma once

namespace hpcai::cpu {

// Whether this thread runs all parts of its kernels itself.
inline thread_local bool is_solo = false;

}  // namespace hpcai::cpu
