// The class Executor for Python, with its fast path: from Python's call to the first message
// without checks in Python.
#pragma once
#include <nanobind/nanobind.h>

#include <array>
#include <memory>

#include "link.hpp"

namespace hpcai::cpu {

// The addresses of MPI_Isend, MPI_Irecv and MPI_Test, the communicator, and MPI_BYTE.
using Library = std::array<std::uintptr_t, 5>;

std::unique_ptr<Link> mpi_link(const Library& library, int handle_bytes, int tag,
                               std::vector<int> members);

void add_executor(nanobind::module_& module);

}  // namespace hpcai::cpu
