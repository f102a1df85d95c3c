#include "python.hpp"

#include <nanobind/stl/array.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <cstring>
#include <unordered_map>

#include "../node/python.hpp"
#include "../python/signature.hpp"
#include "executor.hpp"
#include "mailbox.hpp"
#include "stretched.hpp"

namespace nb = nanobind;

namespace hpcai::cpu {
namespace {

using Address = std::uintptr_t;

constexpr std::uint64_t kWithOut = 1;  // as WITH_OUT in hpcai/comm/executors/runner.py

// A routine that Python owns, in its cache of plans.
struct Compiled {
    std::shared_ptr<const Routine> routine;
};

// A routine that a fast path runs, for as long as Python keeps it.
struct FastRoutine {
    std::weak_ptr<const Routine> routine;
    std::uint64_t digest;
};

// These members are read and written under the GIL.
struct PythonExecutor : Executor, FastPath {
    using Executor::Executor;
    int rank = 0, size = 0;    // in the communicator
    FastPath* guarded = this;  // the one that the guard opens: the node's if all ranks are there
    std::unordered_map<std::uint64_t, FastRoutine> fast_routines;  // by a digest of the arguments
    std::vector<unsigned char*> buffers;  // of the running call, unless it takes the fast path
};

// The digest 0 says that ranks differ. Like `digest` in hpcai/comm/checking/checks.py.
std::uint64_t call_digest(const std::int64_t* key) {
    return std::max<std::uint64_t>(1, digest_of(key));
}

// Run the routine without the GIL. owners: keep the buffers alive.
Status run(PythonExecutor& executor, const Routine& routine, std::uint64_t digest,
           unsigned char** buffers, std::initializer_list<PyObject*> owners,
           std::uint32_t key = 0) {
    PyThreadState* state = PyEval_SaveThread();
    const Status status = executor.run(routine, digest, buffers, key);
    PyEval_RestoreThread(state);
    if (status == DONE) return status;
    if (std::exchange(executor.must_keep_array, false))
        for (PyObject* owner : owners) Py_INCREF(owner);
    if (status == INTERRUPTED) throw nb::python_error();
    return status;
}

// NOT_HERE: nothing was done, and Python must check the call, or make its schedule.
Status run_fast(PythonExecutor& executor, std::uint64_t arguments_digest, unsigned char* array,
                const unsigned char* source, PyObject* const* arguments) {
    const auto found = executor.fast_routines.find(arguments_digest);
    if (found == executor.fast_routines.end()) return NOT_HERE;
    const auto routine = found->second.routine.lock();
    if (!routine) return NOT_HERE;
    ++executor.guarded->fast_calls;
    unsigned char* buffers[kBuffers] = {array, nullptr, const_cast<unsigned char*>(source)};
    return run(executor, *routine, found->second.digest, buffers, {arguments[1], arguments[4]});
}

Status try_fast_path(PythonExecutor& executor, PyObject* const* arguments) {
    PlainCall call;
    if (!is_this_thread(executor.caller) ||
        !read_plain_call(executor.rank, executor.size, arguments, call))
        return NOT_HERE;
    const std::uint64_t digest = call_digest(call.key);
    return run_fast(executor, call.source ? digest ^ kWithOut : digest, call.result, call.source,
                    arguments);
}

// The arguments kind, x, op, root and out of a reduce or a gather. Only the root has an `out`.
struct RootedCall {
    PlainArray x{}, out{};
    std::uint64_t digest = 0;  // 0 if Python must check them

    RootedCall(int rank, PyObject* const* arguments) {
        if (!PyUnicode_CheckExact(arguments[2]) || !PyLong_CheckExact(arguments[3])) return;
        int overflow;
        const long root = PyLong_AsLongAndOverflow(arguments[3], &overflow);
        if (!read_plain_array(arguments[1], false, x)) return;
        if (rank == root && !read_plain_array(arguments[4], true, out)) return;
        if (rank == root && x.data < out.data + out.bytes && out.data < x.data + x.bytes) return;
        const std::int64_t key[kKey] = {PyObject_Hash(arguments[0]), PyObject_Hash(arguments[2]),
                                        root, std::int64_t(x.form), std::int64_t(out.form)};
        digest = call_digest(key);
    }
};

Status try_rooted(PythonExecutor& executor, PyObject* const* arguments) {
    const RootedCall call(executor.rank, arguments);
    if (!call.digest || !is_this_thread(executor.guarded->caller)) return NOT_HERE;
    return run_fast(executor, call.digest, call.out.data, call.x.data, arguments);
}

void construct(PythonExecutor* self, const Library& library, int handle_bytes, int tag, int size,
               std::vector<int> members, PythonNode* node, bool crowded, bool has_spare_core) {
    new (self) PythonExecutor(mpi_link(library, handle_bytes, tag, std::move(members)), node,
                              crowded, has_spare_core);
    self->size = size;
    if (node && node->size == size) self->guarded = node;
}

void construct_mailbox(Mailbox* self, const Library& library, int handle_bytes, int tag, int size,
                       const std::vector<int>& members, Address in_flight, nb::object counter,
                       nb::object error_type, int rank, std::size_t inline_bytes,
                       nb::object header_of) {
    Lanes lanes{{}, reinterpret_cast<std::int64_t*>(in_flight), counter, error_type};
    for (auto& link : lanes.links) link = mpi_link(library, handle_bytes, tag++, members);
    new (self) Mailbox(std::move(lanes), rank, size, inline_bytes, std::move(header_of));
}

template <class Record>
std::vector<Record> records_of(const nb::bytes& integers) {
    std::vector<Record> records(integers.size() / sizeof(Record));
    if (!records.empty())
        std::memcpy(records.data(), integers.c_str(), records.size() * sizeof(Record));
    return records;
}

// The bytes are 64-bit integers.
Compiled compile(nb::bytes steps, nb::bytes rules, nb::bytes pieces, nb::bytes tables,
                 std::size_t scratch_bytes, int array_type, int fold_type, int op, int link) {
    return {std::make_shared<const Routine>(
        Routine{records_of<Step>(steps), records_of<PackRule>(rules), records_of<Piece>(pieces),
                records_of<std::int64_t>(tables), scratch_bytes, Type(array_type), Type(fold_type),
                Op(op), LinkKind(link)})};
}

// Let calls skip Python. digest: what the ranks compare.
void add_fast_path(PythonExecutor& executor, std::uint64_t arguments_digest,
                   const Compiled& compiled, std::uint64_t digest) {
    if (executor.in_call()) return;
    executor.reserve(compiled.routine->scratch_bytes);
    auto& routines = executor.fast_routines;
    for (auto entry = routines.begin(); entry != routines.end();)
        entry = entry->second.routine.expired() ? routines.erase(entry) : std::next(entry);
    routines[arguments_digest] = {compiled.routine, digest};
}

// The same for a call with a root that has succeeded with these five arguments.
void add_rooted(PythonExecutor& executor, nb::tuple arguments, const Compiled& compiled,
                std::uint64_t digest) {
    const RootedCall call(executor.rank, &PyTuple_GET_ITEM(arguments.ptr(), 0));
    if (call.digest) add_fast_path(executor, call.digest, compiled, digest);
}

// arrays: an array or None for each buffer but the scratch.
int run_compiled(PythonExecutor& executor, const Compiled& compiled, std::uint64_t digest,
                 nb::tuple arrays, std::uint32_t key) {
    if (executor.in_call()) return NESTED;
    const std::size_t count = arrays.size();
    auto& buffers = executor.buffers;
    buffers.resize(count + kBuffers);
    for (std::size_t i = 0; i < count; ++i) {
        PyObject* const array = PyTuple_GET_ITEM(arrays.ptr(), i);
        void* const data = array == Py_None ? nullptr : address_of(array);
        if (!data && PyErr_Occurred()) throw nb::python_error();
        buffers[i ? i + 1 : 0] = static_cast<unsigned char*>(data);
    }
    executor.reserve(compiled.routine->scratch_bytes);
    return run(executor, *compiled.routine, digest, buffers.data(), {arrays.ptr()}, key);
}

template <class T>
T* elements_of(nb::handle array) {
    void* const data = address_of(array.ptr());
    if (!data && PyErr_Occurred()) throw nb::python_error();
    return static_cast<T*>(data);
}

using Phase = std::pair<Compiled, std::uint64_t>;  // with its digest

// An allgatherv or an alltoallv. hpcai/comm/calls/uneven_calls.py explains the numbers.
// A source is a numpy array in C order, with a first axis.
struct UnevenCall {
    PythonExecutor& executor;
    Phase header;
    StretchedRoutine data;
    std::uint64_t data_digest;
    nb::object numbers_owner;
    std::int64_t* numbers;
    Indexes order;
    std::int64_t parts, row_bytes;

    // NOT_HERE if Python must check the counts; COUNTED if it must check `out`, or as `move`.
    int exchange(nb::handle source, nb::handle counts, nb::handle out) {
        if (executor.in_call()) return NESTED;
        const nb::object result = viewed(out);
        std::int64_t* const sent = numbers + parts + 1;
        if (!read_integers(counts.ptr(), sent, parts)) return NOT_HERE;
        const auto rows = std::int64_t(nb::len(source));
        for (std::int64_t i = 0; i < parts; ++i) {
            if (sent[i] < 0 || sent[i] > rows - numbers[i]) return NOT_HERE;
            numbers[i + 1] = numbers[i] + sent[i];
        }
        if (numbers[parts] != rows) return NOT_HERE;
        std::int64_t* const array = sent + parts + 1;
        for (std::size_t i = 0; i < order.size(); ++i) array[i] = numbers[order[i]];

        const Routine& routine = *header.first.routine;
        unsigned char* buffers[kBuffers] = {reinterpret_cast<unsigned char*>(array)};
        executor.reserve(routine.scratch_bytes);
        const Status status = run(executor, routine, header.second, buffers, {numbers_owner.ptr()});
        if (status != DONE) return status;
        if (!takes_rows(result.ptr(), source.ptr(), data.rows(numbers))) return COUNTED;
        return move(source, result);
    }

    // Move the data after the counts. COUNTED if it is too long for the routine.
    int move(nb::handle source, nb::handle result) {
        const Routine* const routine = data.for_counts(numbers, row_bytes);
        if (!routine) return COUNTED;
        unsigned char* buffers[kBuffers] = {elements_of<unsigned char>(result), nullptr,
                                            elements_of<unsigned char>(source)};
        executor.reserve(routine->scratch_bytes);
        return run(executor, *routine, data_digest, buffers, {source.ptr(), result.ptr()});
    }
};

UnevenCall uneven_call(PythonExecutor& executor, Phase header, Phase data, nb::object numbers,
                       Indexes order, std::int64_t row_bytes, std::array<Indexes, kBuffers> parts,
                       Indexes totals, std::int64_t scratch_start, std::int64_t short_bytes,
                       std::int64_t max_bytes) {
    const auto sent_parts = std::int64_t(parts.back().size());
    Stretch stretch{std::move(parts), std::move(totals), scratch_start, short_bytes, max_bytes};
    return {executor,         header,     {data.first.routine, std::move(stretch)},
            data.second,      numbers,    elements_of<std::int64_t>(numbers),
            std::move(order), sent_parts, row_bytes};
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

std::unique_ptr<Link> mpi_link(const Library& library, int handle_bytes, int tag,
                               std::vector<int> members) {
    const auto [isend, irecv, test, comm, byte] = library;
    MpiBinding binding{isend, irecv, test, comm, byte, tag, std::move(members)};
    if (handle_bytes == sizeof(int)) return std::make_unique<MpiLink<int>>(std::move(binding));
    return std::make_unique<MpiLink<void*>>(std::move(binding));
}

void add_executor(nb::module_& module) {
    module.def("set_computing", &set_computing);
    nb::class_<Compiled>(module, "Routine");
    const auto any = nb::arg().none();
    nb::class_<Mailbox>(module, "Mailbox")
        .def("__init__", &construct_mailbox)
        .def("send", &Mailbox::send, any, any, any)
        .def("receive", &Mailbox::receive, any, any, any)
        .def_ro("unfinished", &Mailbox::unfinished);
    nb::class_<Transfer>(module, "Transfer")
        .def("Test", &Transfer::test_or_raise)
        .def("advance", &Transfer::test)
        .def("spin", &Transfer::spin)
        .def_prop_ro("packet", [](Transfer& transfer) {
            return transfer.packet.is_valid() ? transfer.packet : nb::none();
        });
    nb::class_<UnevenCall>(module, "UnevenCall")
        .def("run", &UnevenCall::exchange, any, any, any)
        .def("move", &UnevenCall::move)
        .def("rows", [](UnevenCall& call) { return call.data.rows(call.numbers); });
    using E = PythonExecutor;
    nb::class_<E>(module, "Executor")
        .def("__init__", &construct, nb::arg(), nb::arg(), nb::arg(), nb::arg(), nb::arg(),
             nb::arg().none(), nb::arg(), nb::arg(), nb::keep_alive<1, 7>())
        .def_prop_ro("try_fast_path", &bind_fast_path<E, try_fast_path>)
        .def_prop_ro("try_chunk", &bind_fast_path<E, try_fast_path, true>)
        .def_prop_ro("try_rooted", &bind_fast_path<E, try_rooted>)
        .def("add_rooted", &add_rooted)
        .def("add_fast_path", &add_fast_path)
        .def_static("compile", &compile)
        .def("run", &run_compiled)
        .def("uneven", &uneven_call, nb::keep_alive<0, 1>())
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
        .def_rw("rank", &E::rank)
        .def_rw("caller", &E::caller)
        .def_ro("fast_calls", &E::fast_calls)
        .def_ro("coding_s", &E::coding_s)
        .def_rw("timeout_s", &E::timeout_s)
        .def_rw("link_byte_s", &E::link_byte_s)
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
