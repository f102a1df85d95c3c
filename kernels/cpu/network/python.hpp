// The class Executor for Python, with its fast path: from Python's call to the first message
// without checks in Python.
#pragma once
#include <nanobind/nanobind.h>

namespace hpcai::cpu {

void add_executor(nanobind::module_& module);

}  // namespace hpcai::cpu
