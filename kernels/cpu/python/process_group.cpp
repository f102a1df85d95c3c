// The short way of a process group's blocking calls (hpcai/torch/backend/group.py): from PyTorch's
// arguments to a call of the communicator, without checks in Python.
//
// Both functions return false if they have done nothing. They accept only what Python would accept,
// have no messages of their own, and make the same call as Python, which other ranks may be using.
#include <nanobind/nanobind.h>

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/arrayobject.h>

#include <cstring>
#include <string_view>
#include <vector>

#include "../node/python.hpp"
#include "tensors.hpp"

namespace nb = nanobind;

namespace hpcai::cpu {
namespace {

// Only operands of fewer elements are copied, since Python may have to repeat the work.
// As HEAD_ELEMENTS in hpcai/torch/backend/collectives.py.
constexpr npy_intp kShortElements = 1 << 14;

PyObject *async_name, *op_name, *root_name, *no_op, *ident_name;

PyArrayObject* array_of(nb::handle x) { return reinterpret_cast<PyArrayObject*>(x.ptr()); }
npy_intp length_of(nb::handle x) { return x.is_valid() ? PyArray_DIM(array_of(x), 0) : 0; }

nb::object checked(PyObject* result) {
    if (!result) throw nb::python_error();
    return nb::steal(result);
}

// An input or an output: a tensor, or a list with a tensor for each rank, in which None is an empty
// one. PyTorch may wrap either in a list of one.
class Operand {
public:
    // False unless its tensors are plain, in C order, and of the dtype `type`, which the first sets.
    bool read(PyObject* x, int ranks, int& type) {
        if (PyList_CheckExact(x) && PyList_GET_SIZE(x) == 1) x = PyList_GET_ITEM(x, 0);
        given_ = nb::borrow(x);
        is_list = PyList_CheckExact(x);
        if (!is_list) return add(x, type);
        for (int rank = 0; rank < ranks && PyList_GET_SIZE(x) == ranks; ++rank) {
            const nb::object part = nb::borrow(PyList_GET_ITEM(x, rank));
            if (part.is_none())
                parts.emplace_back();
            else if (!add(part.ptr(), type) || length >= kShortElements)
                return false;
        }
        return int(parts.size()) == ranks;
    }

    bool has_equal_parts() const {
        for (const nb::object& part : parts)
            if (!part.is_valid() || length_of(part) != length_of(parts[0])) return false;
        return true;
    }

    // An array for all its elements: the tensor's view, or a new one for a list.
    nb::object buffer(int type) {
        return is_list ? checked(PyArray_SimpleNew(1, &length, type)) : parts[0];
    }

    // Copy a list's parts to its buffer, or back.
    void join(nb::handle buffer) const { copy_parts(buffer, true); }
    void split(nb::handle buffer) const { copy_parts(buffer, false); }

    nb::object tensors() const { return is_list ? given_ : nb::make_tuple(given_); }

    std::vector<nb::object> parts;
    npy_intp length = 0;
    bool is_list = false;

private:
    bool add(PyObject* x, int& type) {
        nb::object view = flat_view(x);
        if (!view.is_valid()) return false;
        if (type < 0) type = PyArray_TYPE(array_of(view));
        length += length_of(view);
        parts.push_back(std::move(view));
        return type == PyArray_TYPE(array_of(parts.back()));
    }

    void copy_parts(nb::handle buffer, bool joins) const {
        char* next = PyArray_BYTES(array_of(buffer));
        for (const nb::object& part : parts) {
            if (!is_list || !part.is_valid()) continue;
            char* const own = PyArray_BYTES(array_of(part));
            const std::size_t bytes = length_of(part) * PyArray_ITEMSIZE(array_of(part));
            std::memcpy(joins ? next : own, joins ? own : next, bytes);
            next += bytes;
        }
    }

    nb::object given_;
};

nb::object in_rows(nb::handle flat, int ranks) {
    npy_intp lengths[] = {ranks, length_of(flat) / ranks};
    PyArray_Dims shape{lengths, 2};
    return checked(PyArray_Newshape(array_of(flat), &shape, NPY_CORDER));
}

nb::object bytes_of(nb::handle flat) {
    npy_intp length = PyArray_NBYTES(array_of(flat));
    nb::object bytes =
        checked(PyArray_SimpleNewFromData(1, &length, NPY_UINT8, PyArray_DATA(array_of(flat))));
    PyArray_SetBaseObject(array_of(bytes), flat.inc_ref().ptr());
    return bytes;
}

bool is_blocking(nb::handle options) {
    return nb::getattr(options, async_name, nb::none()).ptr() == Py_False;
}

// A collective with equal parts. repeat: Communicator.repeat. operations: their names, by the hash
// of a ReduceOp. arguments: the output and the input, or one operand for both, and the options.
bool run_even(nb::handle repeat, nb::handle operations, nb::handle increment_version, int rank,
              int ranks, nb::str kind_name, nb::tuple arguments) {
    const std::string_view kind = kind_name.c_str();
    const bool is_in_place = kind == "allreduce" || kind == "broadcast";
    const bool has_one_operand = is_in_place || kind == "reduce";
    if (arguments.size() != (has_one_operand ? 2 : 3)) return false;
    const nb::handle result = arguments[0];
    const nb::handle source = arguments[arguments.size() - 2];
    const nb::handle options = arguments[arguments.size() - 1];
    if (!is_blocking(options)) return false;
    nb::handle op = no_op;
    if (kind == "allreduce" || kind == "reduce_scatter" || kind == "reduce") {
        const nb::int_ number(PyObject_Hash(nb::getattr(options, op_name).ptr()));
        op = PyDict_GetItem(operations.ptr(), number.ptr());
        if (!op.is_valid()) return false;
    }
    const bool only_root_writes = kind == "reduce" || kind == "gather";
    const bool has_root = only_root_writes || kind == "broadcast";
    const nb::object root = has_root ? nb::getattr(options, root_name) : nb::int_(0);
    const bool has_output = only_root_writes ? root.equal(nb::int_(rank)) : !is_in_place;

    Operand input, output;
    int type = -1;
    if (!input.read(source.ptr(), ranks, type) || !input.has_equal_parts()) return false;
    if (input.is_list && kind != "reduce_scatter") return false;
    if (has_output) {
        if (!output.read(result.ptr(), ranks, type) || !output.has_equal_parts()) return false;
        const bool gathers = kind == "allgather" || kind == "gather";
        const npy_intp factor = gathers ? ranks : 1;
        const npy_intp divisor = kind == "reduce_scatter" ? ranks : 1;
        if (output.length * divisor != input.length * factor) return false;
        if (output.is_list && !gathers) return false;
    }
    if (kind == "alltoall" && input.length % ranks) return false;
    if (kind == "reduce" && has_output) {  // the root's result replaces its input
        if (output.length >= kShortElements) return false;
        output.is_list = true;
    }

    nb::object x = input.buffer(type);
    nb::object out = has_output ? output.buffer(type) : nb::none();
    input.join(x);
    if (kind == "alltoall") x = in_rows(x, ranks);
    if (has_output && (kind == "alltoall" || kind == "gather")) out = in_rows(out, ranks);
    if (repeat(kind_name, x, op, root, out).ptr() != Py_True) return false;
    if (has_output) output.split(out);
    if (has_output && !has_one_operand && kind != "alltoall") increment_version(output.tensors());
    return true;
}

// The size of each rank's part; None if they are not given plainly. rows: of a tensor's parts.
// unit: the size of an element.
nb::object sizes_of(const Operand& operand, nb::handle tensor, nb::handle rows, int ranks,
                    npy_intp unit) {
    nb::list sizes;
    if (operand.is_list) {
        for (const nb::object& part : operand.parts) sizes.append(unit * length_of(part));
        return std::move(sizes);
    }
    std::vector<std::int64_t> counts(ranks);
    if (!read_integers(rows.ptr(), counts.data(), ranks)) return nb::none();
    const std::int64_t all_rows = first_length(tensor.ptr());
    std::int64_t left = all_rows;
    for (const std::int64_t count : counts) {
        if (count < 0 || count > left) return nb::none();
        left -= count;
        sizes.append(count ? unit * count * (operand.length / all_rows) : 0);
    }
    return left ? nb::none() : nb::object(std::move(sizes));
}

// An all-to-all with parts of any sizes, by exchange(x, their sizes, out, their sizes).
// guard: of the communicator. as_bytes: whether it gets bytes instead of elements.
bool run_uneven(nb::handle exchange, nb::handle guard, int rank, int ranks, nb::handle source,
                nb::handle sent_rows, nb::handle result, nb::handle received_rows,
                nb::handle options, bool as_bytes) {
    const auto caller = nb::cast<unsigned long>(nb::getattr(guard, ident_name));
    if (!is_blocking(options) || !is_this_thread(caller)) return false;
    Operand input, output;
    int type = -1;
    if (!input.read(source.ptr(), ranks, type) || !output.read(result.ptr(), ranks, type))
        return false;
    if (type < 0) return false;
    const nb::object x = input.buffer(type);
    const nb::object out = output.buffer(type);
    const npy_intp unit = as_bytes ? PyArray_ITEMSIZE(array_of(x)) : 1;
    const nb::object sent = sizes_of(input, source, sent_rows, ranks, unit);
    const nb::object received = sizes_of(output, result, received_rows, ranks, unit);
    if (sent.is_none() || received.is_none()) return false;
    if (!nb::object(sent[rank]).equal(received[rank])) return false;
    input.join(x);
    exchange(as_bytes ? bytes_of(x) : x, sent, as_bytes ? bytes_of(out) : out, received);
    output.split(out);
    return true;
}

}  // namespace

void add_process_group(nb::module_& module) {
    if (PyArray_ImportNumPyAPI() < 0) throw nb::python_error();
    async_name = PyUnicode_InternFromString("asyncOp");
    op_name = PyUnicode_InternFromString("reduceOp");
    root_name = PyUnicode_InternFromString("rootRank");
    no_op = PyUnicode_InternFromString("");
    ident_name = PyUnicode_InternFromString("ident");
    const auto any = nb::arg().none();
    module.def("run_even", &run_even);
    module.def("run_uneven", &run_uneven, any, any, any, any, any, any, any, any, any, any);
}

}  // namespace hpcai::cpu
