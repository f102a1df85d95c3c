#include "python.hpp"

#include <nanobind/stl/array.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <cstring>

#include "../node/python.hpp"
#include "../signature.hpp"
#include "executor.hpp"

namespace nb = nanobind;

namespace hpcai::cpu {
namespace {

using Address = std::uintptr_t;

// These members are read and written under the GIL.
struct PythonExecutor : Executor {
    using Executor::Executor;
    int size = 0;  // of the communicator
    // the thread that may take the fast path, as Python numbers it; 0: none
    unsigned long caller = 0;
    std::uint64_t fast_calls = 0;  // calls that took it
};

// The digest 0 says that ranks differ. Like `digest` in hpcai/comm/checks.py.
std::uint64_t call_digest(const std::int64_t* key) {
    return std::max<std::uint64_t>(1, digest_of(key));
}

// Run the routine on the memory of `array`, without the GIL.
Status run(PythonExecutor& executor, const Routine& routine, std::uint64_t digest,
           unsigned char* data, PyObject* array) {
    PyThreadState* state = PyEval_SaveThread();
    const Status status = executor.run(routine, digest, data);
    PyEval_RestoreThread(state);
    if (status == DONE) return status;
    if (std::exchange(executor.must_keep_array, false)) Py_INCREF(array);
    if (status == INTERRUPTED) throw nb::python_error();
    return status;
}

// NOT_HERE: nothing was done, and Python must check the call, or make its schedule.
Status try_fast_path(PythonExecutor& executor, PyObject* const* arguments) {
    PlainCall call;
    if (!read_plain_call(executor.caller, executor.size, arguments, call)) return NOT_HERE;
    const std::uint64_t digest = call_digest(call.key);
    const Routine* routine = executor.find(digest);
    if (!routine || !routine->has_fast_path) return NOT_HERE;
    ++executor.fast_calls;
    return run(executor, *routine, digest, call.work.x, arguments[1]);
}

void construct(PythonExecutor* self, const std::array<Address, 5>& library, int handle_bytes,
               int tag, int size, std::vector<int> members, nb::handle node, bool crowded,
               bool has_spare_core) {
    const auto [isend, irecv, test, comm, byte] = library;
    MpiBinding binding{isend, irecv, test, comm, byte, tag, std::move(members)};
    std::unique_ptr<Link> link;
    if (handle_bytes == sizeof(int))
        link = std::make_unique<MpiLink<int>>(std::move(binding));
    else
        link = std::make_unique<MpiLink<void*>>(std::move(binding));
    new (self) PythonExecutor(std::move(link), node.is_none() ? nullptr : &node_of(node), crowded,
                              has_spare_core);
    self->size = size;
}

template <class Record>
std::vector<Record> records_of(const nb::bytes& integers) {
    std::vector<Record> records(integers.size() / sizeof(Record));
    if (!records.empty())
        std::memcpy(records.data(), integers.c_str(), records.size() * sizeof(Record));
    return records;
}

// steps, rules: as 64-bit integers. A running call reads its routine and the scratch, so nothing
// may be added within it.
void add(PythonExecutor& executor, std::uint64_t digest, nb::bytes steps, nb::bytes rules,
         std::size_t scratch_bytes, int array_type, int fold_type, int op, bool has_fast_path,
         int link) {
    if (executor.in_call()) return;
    executor.add(digest, {records_of<Step>(steps),
                          records_of<PackRule>(rules),
                          scratch_bytes,
                          Type(array_type),
                          Type(fold_type),
                          Op(op),
                          has_fast_path,
                          LinkKind(link),
                          {}});
}

// A routine that Python keeps.
Routine compile(nb::bytes steps, nb::bytes rules, nb::bytes pieces, std::size_t scratch_bytes,
                int array_type, int fold_type, int op) {
    return {records_of<Step>(steps),
            records_of<PackRule>(rules),
            scratch_bytes,
            Type(array_type),
            Type(fold_type),
            Op(op),
            false,
            LinkKind::MESSAGES,
            records_of<Piece>(pieces)};
}

unsigned char* data_of(nb::handle array) {
    void* data = address_of(array.ptr());
    if (!data) throw nb::python_error();
    return static_cast<unsigned char*>(data);
}

int run_compiled(PythonExecutor& executor, const Routine& routine, std::uint64_t digest,
                 nb::handle array, nb::handle source) {
    if (executor.in_call()) return NESTED;
    unsigned char* const written = data_of(array);
    unsigned char* const read = data_of(source);
    executor.reserve(routine.scratch_bytes);
    PyThreadState* state = PyEval_SaveThread();
    const Status status = executor.run(routine, digest, written, read);
    PyEval_RestoreThread(state);
    if (std::exchange(executor.must_keep_array, false)) {
        array.inc_ref();
        source.inc_ref();
    }
    if (status == INTERRUPTED) throw nb::python_error();
    return status;
}

// NOT_HERE: there is no routine for this digest.
int run_known(PythonExecutor& executor, std::uint64_t digest, Address data, nb::handle array) {
    if (executor.in_call()) return NESTED;
    const Routine* routine = executor.find(digest);
    return routine ? run(executor, *routine, digest, reinterpret_cast<unsigned char*>(data),
                         array.ptr())
                   : NOT_HERE;
}

// expected: a dict that is not empty while the program awaits headers of messages. A wait reads
// only its length, without the GIL.
void serve_python(PythonExecutor& executor, unsigned long main_thread, nb::dict expected,
                  nb::object progress) {
    static_assert(sizeof(Py_ssize_t) == sizeof(std::int64_t));
    executor.expected = reinterpret_cast<const std::int64_t*>(
        &reinterpret_cast<PyDictObject*>(expected.ptr())->ma_used);
    executor.on_wait = serving_python(main_thread, expected, progress);
}

}  // namespace

void add_executor(nb::module_& module) {
    module.def("set_computing", [](bool computing) { Executor::computing = computing; });
    nb::class_<Routine>(module, "Routine");
    using E = PythonExecutor;
    nb::class_<E>(module, "Executor")
        .def("__init__", &construct, nb::arg(), nb::arg(), nb::arg(), nb::arg(), nb::arg(),
             nb::arg().none(), nb::arg(), nb::arg(), nb::keep_alive<1, 7>())
        .def_prop_ro("try_fast_path", &bind_fast_path<E, try_fast_path>)
        .def("add", &add)
        .def_static("compile", &compile)
        .def("run_compiled", &run_compiled)
        .def("run", &run_known, nb::arg(), nb::arg(), nb::arg().none())
        .def("connect",
             [](E& executor, int right, int left) {
                 executor.connections = std::make_unique<TcpLink>(right, left);
             })
        .def("disconnect", [](E& executor) { executor.connections.reset(); })
        .def_static("has_zero_copy", &TcpLink::has_zero_copy)
        .def_prop_ro("spliced_bytes",
                     [](E& executor) {
                         return executor.connections ? executor.connections->spliced_bytes() : 0;
                     })
        .def_prop_ro("is_on_connections", &E::is_on_connections)
        .def("serve_python", &serve_python)
        .def_rw("caller", &E::caller)
        .def_ro("fast_calls", &E::fast_calls)
        .def_rw("timeout_s", &E::timeout_s)
        .def_ro("failed_on_node", &E::failed_on_node)
        .def_ro("link_error", &E::link_error)
        .def_prop_ro(
            "waiting_since",
            [](E& executor) { return executor.waiting_since.load(std::memory_order_relaxed); })
        .def_prop_ro("waited_s",
                     [](E& executor) { return executor.waited_s.load(std::memory_order_relaxed); })
        .def_prop_ro("interrupted", [](E& executor) { return executor.failure() == INTERRUPTED; })
        .def_prop_ro("in_call", &E::in_call);
}

}  // namespace hpcai::cpu
