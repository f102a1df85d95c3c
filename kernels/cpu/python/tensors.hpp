// numpy's views of PyTorch's tensors, so that a tensor takes every fast path of an array.
#pragma once
#include <nanobind/nanobind.h>

#include <cstdint>

namespace hpcai::cpu {

// A view of `x` if it is a plain tensor that requires no gradient; else `x` itself.
nanobind::object viewed(nanobind::handle x);

// A flat view of a plain tensor in C order, which may require a gradient; else null.
nanobind::object flat_view(PyObject* x);

// The length of a plain tensor's first axis; -1 if it has none.
std::int64_t first_length(PyObject* x);

void add_tensors(nanobind::module_& module);
void add_process_group(nanobind::module_& module);  // process_group.cpp

}  // namespace hpcai::cpu
