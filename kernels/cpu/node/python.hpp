// The class Node for Python, with its fast path: from Python's call to the barrier without checks
// in Python. The executor (network/python.cpp) has the same fast path.
#pragma once
#include <nanobind/nanobind.h>

#include <cstdint>
#include <functional>

#include "../python/tensors.hpp"
#include "node.hpp"

namespace hpcai::cpu {

constexpr std::uint64_t kShapeFactor = 1000003;
constexpr int kShapeBits = 61;

void add_node(nanobind::module_& module);

// Who may take a fast path, and how often that happened. Read and written under the GIL.
struct FastPath {
    unsigned long caller = 0;  // the thread, as Python numbers it; 0: none
    std::uint64_t fast_calls = 0;
};

struct PythonNode : Node, FastPath {
    using Node::Node;
};

bool is_this_thread(unsigned long caller);

// A numpy array of numbers in C order. form: a digest of its dtype and shape.
struct PlainArray {
    unsigned char* data;
    std::size_t bytes;
    std::uint64_t form;
};
bool read_plain_array(PyObject* object, bool writes, PlainArray& array);

// Whether a call can write so many rows of the array `source` to `out` as it is.
bool takes_rows(PyObject* out, PyObject* source, std::int64_t rows);

// Read a list, a tuple or an int64 array of this length. False if it is anything else.
bool read_integers(PyObject* object, std::int64_t* integers, Py_ssize_t length);

// A call that needs no checks in Python.
struct PlainCall {
    std::int64_t key[kKey] = {};
    Work work;
    unsigned char* result;
    const unsigned char* source = nullptr;  // null in place
};

// Read the arguments kind, x, op, root and out of a call among `size` ranks. False: Python must
// check it.
bool read_plain_call(int rank, int size, PyObject* const* arguments, PlainCall& call);

// The `on_wait` of long waits. It runs the signal handlers and `progress` on the main thread, where
// the program may have MPI requests of its own, and on any thread if it is called with true. An
// exception stays set in the thread. It keeps `kept` alive.
std::function<bool(bool)> serving_python(unsigned long main_thread, nanobind::object kept,
                                         nanobind::object progress);

// Whether x is a numpy array with axes, or a tensor with one axis. view: x as numpy sees it.
bool has_plain_chunk(PyObject* x, PyObject* view);

// x.reshape(-1)[comm.chunk(x.size)], of such an x in C order.
PyObject* own_chunk(PyObject* x, PyObject* viewed, int rank, int size);

// The method `try_fast_path` of an object. It is bound by hand: nanobind's dispatch takes a
// noticeable part of a short all-reduce.
// kReturnsChunk: for a reduce-scatter in place, whose slicing would take as long in Python.
template <class T, Status (*kTry)(T&, PyObject* const*), bool kReturnsChunk = false>
nanobind::object bind_fast_path(nanobind::handle_t<T> owner) {
    const auto call =
        +[](PyObject* self, PyObject* const* arguments, Py_ssize_t count) -> PyObject* {
        if (count != 4 && count != 5)
            return PyErr_Format(PyExc_TypeError, "expected kind, x, op and root, got %zd arguments",
                                count);
        try {
            const nanobind::object x = viewed(arguments[1]);
            const nanobind::object out = viewed(count == 5 ? arguments[4] : Py_None);
            PyObject* const all[] = {arguments[0], x.ptr(), arguments[2], arguments[3], out.ptr()};
            T& runner = *nanobind::inst_ptr<T>(self);
            const bool is_plain = !kReturnsChunk || has_plain_chunk(arguments[1], x.ptr());
            const Status status = is_plain ? kTry(runner, all) : NOT_HERE;
            if (kReturnsChunk && status == DONE)
                return own_chunk(arguments[1], x.ptr(), runner.rank, runner.size);
            return PyLong_FromLong(status);
        } catch (nanobind::python_error& error) {
            error.restore();
            return nullptr;
        }
    };
    static PyMethodDef method = {"try_fast_path",
                                 reinterpret_cast<PyCFunction>(reinterpret_cast<void (*)()>(call)),
                                 METH_FASTCALL, nullptr};
    return nanobind::steal(PyCFunction_New(&method, owner.ptr()));
}

}  // namespace hpcai::cpu
