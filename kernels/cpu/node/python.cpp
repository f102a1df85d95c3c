#include "python.hpp"

#include <nanobind/stl/array.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/vector.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>

#include "../python/signature.hpp"

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/arrayobject.h>

namespace nb = nanobind;

namespace hpcai::cpu {
namespace {

using Address = std::uintptr_t;

// `acts_as` of hpcai/comm/watchdog/background.py: for a thread, the one whose fast path it takes; 0: none.
std::map<unsigned long, unsigned long> acts_as;

// Strings from Python, in the order of their numbers. They are interned, like string literals in a
// program.
template <int kCount>
struct Names {
    PyObject* interned[kCount];
    const char* texts[kCount];

    bool prepare() {
        for (int i = 0; i < kCount; ++i)
            if (!(interned[i] = PyUnicode_InternFromString(texts[i]))) return false;
        return true;
    }
    int find(PyObject* name) const {
        for (int i = 0; i < kCount; ++i)
            if (name == interned[i]) return i;
        for (int i = 0; i < kCount && PyUnicode_CheckExact(name); ++i)
            if (PyUnicode_CompareWithASCIIString(name, texts[i]) == 0) return i;
        return -1;
    }
};

// as Kind
Names<6> kinds{{}, {"agree", "allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"}};
// The first names of OPERATIONS in hpcai/comm/checking/checks.py.
Names<9> operations{{}, {"", "sum", "mean", "max", "min", "prod", "band", "bor", "bxor"}};
const Op kFolds[] = {SUM, SUM, SUM, MAX, MIN, PROD, BAND, BOR, BXOR};
constexpr int kMean = 2;

std::int64_t dtype_codes[NPY_NTYPES_LEGACY];  // -1: of another kind
int bfloat16_number;

std::int64_t dtype_code(PyArrayObject* x) {
    const int number = PyArray_TYPE(x);
    if (number == bfloat16_number) return BF16;
    return number >= 0 && number < NPY_NTYPES_LEGACY ? dtype_codes[number] : -1;
}

// An array's shape in one number; 0 for one dimension, where the length suffices. Like shape_code
// in hpcai/comm/checking/checks.py.
std::int64_t shape_code(PyArrayObject* x) {
    if (PyArray_NDIM(x) == 1) return 0;
    std::uint64_t code = std::uint64_t(PyArray_NDIM(x)) + 1;
    for (int i = 0; i < PyArray_NDIM(x); ++i)
        code = code * kShapeFactor + std::uint64_t(PyArray_DIM(x, i));
    return std::int64_t(code & ((std::uint64_t(1) << kShapeBits) - 1));
}

// False if Python's error is set. codes: of numpy's dtypes by their numbers, as in a call's key.
bool prepare_fast_path(PyObject* bfloat16, const std::map<int, std::int64_t>& codes) {
    bfloat16_number = reinterpret_cast<PyArray_Descr*>(bfloat16)->type_num;
    for (int i = 0; i < NPY_NTYPES_LEGACY; ++i) dtype_codes[i] = codes.count(i) ? codes.at(i) : -1;
    return kinds.prepare() && operations.prepare();
}

// Have long waits serve Python, often while the 64-bit counter at `messages` is above 0.
void serve_python(PythonNode& node, unsigned long main_thread, nb::object counter, Address messages,
                  nb::object progress) {
    node.barrier.messages = reinterpret_cast<const std::int64_t*>(messages);
    node.barrier.on_wait = serving_python(main_thread, counter, progress);
}

// Run the work without the GIL. array: keeps the target alive.
Status run(PythonNode& node, const Work& work, const std::int64_t* key, PyObject* array) {
    PyThreadState* state = PyEval_SaveThread();
    const Status status = node.collective(work, key);
    PyEval_RestoreThread(state);
    if (status == DONE) return status;
    if (std::exchange(node.must_keep_array, false)) Py_INCREF(array);
    if (status == INTERRUPTED) throw nb::python_error();
    return status;
}

// NOT_HERE: nothing was done, and Python must check the call.
Status try_fast_path(PythonNode& node, PyObject* const* arguments) {
    PlainCall call;
    if (!is_this_thread(node.caller) || !read_plain_call(node.rank, node.size, arguments, call))
        return NOT_HERE;
    ++node.fast_calls;
    call.work.allows_mpi = true;
    return run(node, call.work, call.key, arguments[call.source ? 4 : 1]);
}

// A call that Python has checked, on contiguous numpy arrays. source: None in place; else as the
// input of Work::set_buffers. owner_ranks: as in Work, or empty.
int collective(PythonNode& node, int kind, int type, int op, long divisor, int root,
               nb::handle array, std::vector<std::int64_t> key, int owners, nb::handle source,
               std::vector<std::int64_t> owner_ranks, bool allows_mpi) {
    if (!PyArray_Check(array.ptr()) || !(source.is_none() || PyArray_Check(source.ptr())))
        throw nb::type_error("expected a numpy array");
    auto* result = reinterpret_cast<PyArrayObject*>(array.ptr());
    auto* input = source.is_none() ? nullptr : reinterpret_cast<PyArrayObject*>(source.ptr());
    PyArrayObject* whole = input && kind == REDUCE_SCATTER ? input : result;
    Work work{Kind(kind),
              Type(type),
              Op(op),
              divisor,
              root,
              node.rank,
              node.size,
              std::size_t(PyArray_SIZE(whole)),
              std::size_t(PyArray_ITEMSIZE(whole)),
              owners,
              owner_ranks.empty() ? nullptr : owner_ranks.data(),
              allows_mpi};
    work.set_buffers(PyArray_DATA(result), input ? PyArray_DATA(input) : nullptr);
    key.resize(kKey);
    return run(node, work, key.data(), array.ptr());
}

// The mean of a list of arrays, which Python has checked: they are f32, writable, in C order, and
// do not overlap.
int mean_of_list(PythonNode& node, nb::tuple arrays, std::vector<std::int64_t> key) {
    const std::size_t count = arrays.size();
    std::vector<std::int64_t> windows(2 * (count + 1));
    std::int64_t* const bounds = windows.data() + count + 1;
    for (std::size_t i = 0; i < count; ++i) {
        PyObject* const object = PyTuple_GET_ITEM(arrays.ptr(), i);
        if (!PyArray_Check(object)) throw nb::type_error("expected numpy arrays");
        auto* x = reinterpret_cast<PyArrayObject*>(object);
        windows[i] = reinterpret_cast<std::intptr_t>(PyArray_DATA(x));
        bounds[i + 1] = bounds[i] + PyArray_NBYTES(x);
    }
    windows[count] = bounds[count];
    const std::size_t n = std::size_t(bounds[count]) / sizeof(float);
    Work work{ALLREDUCE, F32,       SUM, node.size,     0,
              node.rank, node.size, n,   sizeof(float), int(count)};
    work.windows = windows.data();
    key.resize(kKey);
    return run(node, work, key.data(), arrays.ptr());
}

// Run the fetch without the GIL. owner: keeps its buffers alive.
Status run(PythonNode& node, const Fetch& fetch, const std::int64_t* key, PyObject* owner) {
    PyThreadState* state = PyEval_SaveThread();
    const Status status = node.fetch(fetch, key);
    PyEval_RestoreThread(state);
    if (std::exchange(node.must_keep_array, false)) Py_INCREF(owner);
    if (status == INTERRUPTED) throw nb::python_error();
    return status;
}

// pieces: the address of `count` of them. arrays: the buffers. The caller keeps the rest alive.
int fetch(PythonNode& node, Address offer, std::size_t offer_bytes, std::size_t longest,
          bool is_short, bool has_one_reader, Address pieces, std::size_t count,
          nb::sequence arrays, std::vector<std::int64_t> key) {
    unsigned char* buffers[kBuffers];
    for (int i = 0; i < kBuffers; ++i) {
        buffers[i] = static_cast<unsigned char*>(address_of(arrays[i].ptr()));
        if (!buffers[i] && PyErr_Occurred()) throw nb::python_error();
    }
    const Fetch work{
        reinterpret_cast<unsigned char*>(offer), offer_bytes, longest, is_short, has_one_reader,
        reinterpret_cast<Piece*>(pieces),        count,       buffers};
    key.resize(kKey);
    return run(node, work, key.data(), arrays.ptr());
}

int agree(PythonNode& node, std::vector<std::int64_t> key) {
    key.resize(kKey);
    return run(node, {AGREE, BYTES, SUM, 1, 0, node.rank, node.size, 0, 1, node.size}, key.data(),
               Py_None);
}

unsigned char* data_of(PyArrayObject* x) { return static_cast<unsigned char*>(PyArray_DATA(x)); }

bool overlap(PyArrayObject* x, PyArrayObject* y) {
    return data_of(x) < data_of(y) + PyArray_NBYTES(y) &&
           data_of(y) < data_of(x) + PyArray_NBYTES(x);
}

// Whether a call can read x and write `out` as they are.
bool is_plain_pair(int kind, int rank, int size, PyArrayObject* x, PyArrayObject* out) {
    if (Py_TYPE(out) != &PyArray_Type || !PyArray_ISCARRAY(out) || !PyArray_ISCARRAY_RO(x) ||
        PyArray_TYPE(out) != PyArray_TYPE(x) || PyArray_NDIM(x) == 0)
        return false;
    if (overlap(x, out)) return false;
    if (kind == ALLGATHER) return PyArray_SIZE(out) == size * PyArray_SIZE(x);
    if (kind != REDUCE_SCATTER) return PyArray_SAMESHAPE(x, out);
    const auto [from, to] = chunk(std::size_t(PyArray_SIZE(x)), size, rank);
    return std::size_t(PyArray_SIZE(out)) == to - from;
}

// The NUMA node of the page at this address; -1 if Linux does not tell.
int numa_node_of(Address address) {
    constexpr unsigned long kNodeOfAddress = 3;  // MPOL_F_NODE | MPOL_F_ADDR
    int node = -1;
    return syscall(SYS_get_mempolicy, &node, nullptr, 0ul, address, kNodeOfAddress) == 0 ? node
                                                                                         : -1;
}

}  // namespace

bool is_this_thread(unsigned long caller) {
    const unsigned long thread = PyThread_get_thread_ident();
    if (acts_as.empty()) return caller == thread;
    const auto found = acts_as.find(thread);
    return caller && caller == (found == acts_as.end() ? thread : found->second);
}

bool read_plain_array(PyObject* object, bool writes, PlainArray& array) {
    auto* x = reinterpret_cast<PyArrayObject*>(object);
    if (Py_TYPE(object) != &PyArray_Type || dtype_code(x) < 0) return false;
    if (!(writes ? PyArray_ISCARRAY(x) : PyArray_ISCARRAY_RO(x))) return false;
    const std::int64_t key[kKey] = {dtype_code(x), PyArray_SIZE(x), shape_code(x)};
    array = {data_of(x), std::size_t(PyArray_NBYTES(x)), digest_of(key)};
    return true;
}

bool takes_rows(PyObject* object, PyObject* source, std::int64_t rows) {
    auto* out = reinterpret_cast<PyArrayObject*>(object);
    auto* x = reinterpret_cast<PyArrayObject*>(source);
    if (Py_TYPE(object) != &PyArray_Type || !PyArray_ISCARRAY(out)) return false;
    if (PyArray_TYPE(out) == NPY_VOID) return false;  // a view of records may hide fields
    if (PyArray_DESCR(out) != PyArray_DESCR(x) || PyArray_NDIM(out) != PyArray_NDIM(x))
        return false;
    const npy_intp* const shape = PyArray_DIMS(out);
    return shape[0] == rows && !overlap(x, out) &&
           std::equal(shape + 1, shape + PyArray_NDIM(out), PyArray_DIMS(x) + 1);
}

bool has_plain_chunk(PyObject* x, PyObject* view) {
    if (Py_TYPE(view) != &PyArray_Type) return false;
    const int axes = PyArray_NDIM(reinterpret_cast<PyArrayObject*>(view));
    return axes == 1 || (axes > 1 && x == view);
}

PyObject* own_chunk(PyObject* x, PyObject* viewed, int rank, int size) {
    auto* whole = reinterpret_cast<PyArrayObject*>(viewed);
    const auto [from, to] = chunk(std::size_t(PyArray_SIZE(whole)), size, rank);
    if (x != viewed) return PySequence_GetSlice(x, Py_ssize_t(from), Py_ssize_t(to));
    auto length = npy_intp(to - from);
    Py_INCREF(PyArray_DESCR(whole));
    PyObject* const view = PyArray_NewFromDescr(
        &PyArray_Type, PyArray_DESCR(whole), 1, &length, nullptr,
        data_of(whole) + from * PyArray_ITEMSIZE(whole), NPY_ARRAY_WRITEABLE, nullptr);
    if (view) PyArray_SetBaseObject(reinterpret_cast<PyArrayObject*>(view), Py_NewRef(x));
    return view;
}

bool read_integers(PyObject* object, std::int64_t* integers, Py_ssize_t length) {
    if (Py_TYPE(object) == &PyArray_Type) {
        auto* x = reinterpret_cast<PyArrayObject*>(object);
        if (dtype_code(x) != I64 || !PyArray_ISCARRAY_RO(x)) return false;
        if (PyArray_NDIM(x) != 1 || PyArray_DIM(x, 0) != length) return false;
        std::memcpy(integers, data_of(x), std::size_t(length) * sizeof *integers);
        return true;
    }
    if (!PyList_CheckExact(object) && !PyTuple_CheckExact(object)) return false;
    if (PySequence_Fast_GET_SIZE(object) != length) return false;
    for (Py_ssize_t i = 0; i < length; ++i) {
        PyObject* const item = PySequence_Fast_GET_ITEM(object, i);
        int overflow = !PyLong_CheckExact(item);
        if (!overflow) integers[i] = PyLong_AsLongLongAndOverflow(item, &overflow);
        if (overflow) return false;
    }
    return true;
}

// A subclass of numpy's array may mean something else by its elements.
bool read_plain_call(int rank, int size, PyObject* const* arguments, PlainCall& call) {
    PyObject* kind_name = arguments[0];
    PyObject* object = arguments[1];
    PyObject* op = arguments[2];
    PyObject* root = arguments[3];
    if (Py_TYPE(object) != &PyArray_Type) return false;
    auto* x = reinterpret_cast<PyArrayObject*>(object);
    const int kind = kinds.find(kind_name);
    const int operation = operations.find(op);
    const std::int64_t code = dtype_code(x);
    if (kind <= AGREE || operation < 0 || code < 0) return false;
    auto* out = arguments[4] == Py_None ? nullptr : reinterpret_cast<PyArrayObject*>(arguments[4]);
    call.result = data_of(x);
    if (out) {
        if (!is_plain_pair(kind, rank, size, x, out)) return false;
        call.source = data_of(x);
        call.result = data_of(out);
        if (kind != REDUCE_SCATTER) x = out;  // the ranks compare the whole array
    }
    const bool is_fortran = !out && !PyArray_ISCARRAY(x);  // aligned, writeable, native bytes
    if (is_fortran && !(PyArray_ISFARRAY(x) && (kind == ALLREDUCE || kind == BROADCAST)))
        return false;
    const bool reduces = kind == ALLREDUCE || kind == REDUCE_SCATTER;
    if (reduces != (operation > 0) || (reduces && code >= BYTES)) return false;
    // Python takes a mean of integers in two parts (integer_mean_into of hpcai/comm/checking/checks.py), and
    // refuses to order complex numbers.
    if (code >= I32 && code < C64 && operation == kMean) return false;
    if (code >= C64 && (kFolds[operation] == MAX || kFolds[operation] == MIN)) return false;
    if (kFolds[operation] >= BAND && (code < I32 || code > UI64)) return false;
    const long root_rank = PyLong_CheckExact(root) ? PyLong_AsLong(root) : -1;
    if (root_rank < 0 || root_rank >= size) {
        PyErr_Clear();
        return false;
    }
    if (kind == ALLTOALL && (PyArray_NDIM(x) == 0 || PyArray_DIM(x, 0) != size)) return false;
    std::int64_t* key = call.key;
    const auto n = std::size_t(PyArray_SIZE(x));
    const auto itemsize = std::size_t(PyArray_ITEMSIZE(x));
    key[VALID] = 1;
    key[KIND] = kind;
    key[COUNT] = std::int64_t(n);
    key[DTYPE] = code;
    key[OPERATION] = operation;
    key[CHOICE] = root_rank;
    key[SHAPE] = shape_code(x) | std::int64_t(is_fortran) << kShapeBits;
    call.work = {Kind(kind),
                 reduces ? Type(code) : BYTES,
                 kFolds[operation],
                 operation == kMean ? size : 1,
                 int(root_rank),
                 rank,
                 size,
                 n,
                 itemsize,
                 size};
    call.work.set_buffers(call.result, call.source);
    return true;
}

std::function<bool(bool)> serving_python(unsigned long main_thread, nb::object kept,
                                         nb::object progress) {
    return [main_thread, kept, progress](bool on_any_thread) {
        if (!on_any_thread && PyThread_get_thread_ident() != main_thread) return true;
        const PyGILState_STATE state = PyGILState_Ensure();
        const bool continues =
            PyErr_CheckSignals() == 0 && nb::steal(PyObject_CallNoArgs(progress.ptr())).is_valid();
        PyGILState_Release(state);
        return continues;
    };
}

void add_node(nb::module_& module) {
    if (PyArray_ImportNumPyAPI() < 0) throw nb::python_error();
    module.attr("SLOT_BYTES") = sizeof(Slot);
    module.def("numa_node_of", &numa_node_of);
    module.def("allow_attach", &allow_attach);
    module.def("set_acts_as", [](decltype(acts_as) threads) { acts_as = std::move(threads); });
    module.def("prepare_fast_path",
               [](nb::handle bfloat16, const std::map<int, std::int64_t>& codes) {
                   if (!prepare_fast_path(bfloat16.ptr(), codes)) throw nb::python_error();
               });
    module.def("is_plain_call", [](int rank, int size, nb::tuple arguments) {
        PlainCall call;
        return arguments.size() == 5 &&
               read_plain_call(rank, size, &PyTuple_GET_ITEM(arguments.ptr(), 0), call);
    });
    using N = PythonNode;
    nb::class_<N>(module, "Node")
        .def("__init__",
             [](N* self, int rank, int size, Address slots, double timeout_s, bool crowded) {
                 new (self) N(rank, size, reinterpret_cast<void*>(slots), timeout_s, crowded);
             })
        .def_prop_ro("try_fast_path", &bind_fast_path<N, try_fast_path>)
        .def_prop_ro("try_chunk", &bind_fast_path<N, try_fast_path, true>)
        .def("collective", &collective, nb::arg(), nb::arg(), nb::arg(), nb::arg(), nb::arg(),
             nb::arg(), nb::arg(), nb::arg(), nb::arg("source") = nb::none(),
             nb::arg("owner_ranks") = std::vector<std::int64_t>(), nb::arg("allows_mpi") = false)
        .def("mean_of_list", &mean_of_list)
        .def("agree", &agree)
        .def("fetch", &fetch)
        .def("serve_python", &serve_python, nb::arg(), nb::arg().none(), nb::arg(), nb::arg())
        .def_rw("caller", &N::caller)
        .def_ro("fast_calls", &N::fast_calls)
        .def_rw("checks", &N::checks)
        .def_rw("attaches", &N::attaches)
        .def_rw("staged_bytes", &N::staged_bytes)
        .def_rw("mpi_sizes", &N::mpi_sizes)
        .def_prop_rw(
            "longest_segment", [](N& node) { return node.ring.longest_segment; },
            [](N& node, std::size_t bytes) {
                node.ring.longest_segment = std::clamp(bytes, kShort, kSegment);
            })
        .def_rw("grace_s", &N::grace_s)
        .def("probe_attach", [](N& node) { return node.attach.probe(); })
        .def("add_block",
             [](N& node, std::int64_t id, Address base, std::size_t stride, int file) {
                 node.heap.add_block(id, reinterpret_cast<void*>(base), stride, file);
             })
        .def("remove_block", [](N& node, std::int64_t id) { node.heap.remove_block(id); })
        .def_prop_rw(
            "both_ways", [](N& node) { return node.ring.both_ways; },
            [](N& node, bool on) { node.ring.both_ways = on; })
        .def("widen_rings",
             [](N& node, Address memory, int width) {
                 node.ring.widen(reinterpret_cast<void*>(memory), width);
             })
        .def("arrange", &N::arrange)
        .def_prop_rw(
            "unshared_bytes", [](N& node) { return node.unshared_bytes; },
            [](N& node, std::size_t bytes) { node.unshared_bytes = std::min(bytes, kShort); })
        .def_prop_rw(
            "timeout_s", [](N& node) { return node.barrier.timeout_s; },
            [](N& node, double s) { node.barrier.timeout_s = s; })
        .def_prop_ro(
            "waiting_since",
            [](N& node) { return node.barrier.waiting_since.load(std::memory_order_relaxed); })
        .def_prop_ro("waited_s",
                     [](N& node) { return node.barrier.waited_s.load(std::memory_order_relaxed); })
        .def_prop_ro("interrupted", [](N& node) { return node.barrier.failure() == INTERRUPTED; })
        .def_prop_ro("in_call", &N::in_call)
        .def_prop_ro("revoked", [](N& node) { return node.barrier.revoked(); })
        .def_static("register_membarrier", &Barrier::register_membarrier)
        .def("use_membarrier", [](N& node, bool on) { node.barrier.uses_membarrier = on; })
        .def("watch", [](N& node) { return node.barrier.watch(); })
        .def("revoke", [](N& node) { node.barrier.revoke(); })
        .def("missing", [](N& node) { return node.barrier.missing(); })
        .def("ended", [](N& node) { return node.barrier.ended(); })
        .def("first_to_leave", [](N& node) { return node.barrier.first_to_leave(); });
}

}  // namespace hpcai::cpu
