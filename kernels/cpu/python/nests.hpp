// Loops over the leaves of a nest of small arrays, for which Python would take longer than the
// all-reduce.
// Both do only the plain cases; hpcai/reduce does the others, and reports the errors.
#pragma once
#include <nanobind/nanobind.h>

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/ndarraytypes.h>

#include <algorithm>

#include "../fold/copy.hpp"

namespace hpcai::cpu {

// `skeleton` is a nest whose leaves are None or indices of `leaves`. Puts each leaf of `nest` at
// its index.
// Returns false unless both have the same dicts and sequences. The caller has limited the
// skeleton's depth.
inline bool match_nest(PyObject* skeleton, PyObject* nest, PyObject* leaves) {
    if (skeleton == Py_None) return nest == Py_None;
    if (PyLong_CheckExact(skeleton)) {
        Py_INCREF(nest);
        if (PyList_SetItem(leaves, PyLong_AsSsize_t(skeleton), nest) != 0)
            throw nanobind::python_error();
        return true;
    }
    if (PyDict_Check(skeleton)) {
        if (!PyDict_Check(nest) || PyDict_Size(nest) != PyDict_Size(skeleton)) return false;
        PyObject *key, *child;
        for (Py_ssize_t position = 0; PyDict_Next(skeleton, &position, &key, &child);) {
            const nanobind::object member = nanobind::borrow(PyDict_GetItem(nest, key));
            if (!member.is_valid() || !match_nest(child, member.ptr(), leaves)) return false;
        }
        return true;
    }
    const auto is_sequence = [](PyObject* x) { return PyList_Check(x) || PyTuple_Check(x); };
    if (!is_sequence(skeleton) || !is_sequence(nest)) return false;
    const Py_ssize_t length = PySequence_Fast_GET_SIZE(skeleton);
    for (Py_ssize_t i = 0; i < length && PySequence_Fast_GET_SIZE(nest) == length; i++) {
        const nanobind::object member = nanobind::borrow(PySequence_Fast_GET_ITEM(nest, i));
        if (!match_nest(PySequence_Fast_GET_ITEM(skeleton, i), member.ptr(), leaves)) return false;
    }
    return PySequence_Fast_GET_SIZE(nest) == length;
}

// Copies if both are writable, C-contiguous arrays of one shape, and both of f32 or both of f64.
// They must not overlap. Returns whether it has copied.
inline bool copy_plain_array(PyArrayObject* target, PyArrayObject* source) {
    const int type = PyArray_TYPE(target);
    const int dims = PyArray_NDIM(target);
    if ((type != NPY_FLOAT && type != NPY_DOUBLE) || PyArray_TYPE(source) != type ||
        PyArray_NDIM(source) != dims)
        return false;
    // PyArray_ISCARRAY does this too, but since numpy 2.5 it needs more than the header of types.
    for (PyArrayObject* array : {target, source}) {
        if (!PyArray_CHKFLAGS(array, NPY_ARRAY_CARRAY)) return false;
        if (!PyArray_ISNBO(PyArray_DESCR(array)->byteorder)) return false;
    }
    if (!std::equal(PyArray_DIMS(target), PyArray_DIMS(target) + dims, PyArray_DIMS(source)))
        return false;
    std::size_t bytes = type == NPY_FLOAT ? sizeof(float) : sizeof(double);
    for (int axis = 0; axis < dims; axis++) bytes *= PyArray_DIM(target, axis);
    copy(PyArray_DATA(target), PyArray_DATA(source), bytes);
    return true;
}

inline void add_nests(nanobind::module_& m) {
    namespace nb = nanobind;
    m.def(
        "match_nest",
        [](nb::handle skeleton, nb::handle nest, nb::list leaves) {
            return match_nest(skeleton.ptr(), nest.ptr(), leaves.ptr());
        },
        nb::arg().none(), nb::arg().none(), nb::arg());

    // Returns the indices of the pairs that it has not copied. numpy's type lives as long as the
    // process.
    PyObject* ndarray = nb::object(nb::module_::import_("numpy").attr("ndarray")).release().ptr();
    m.def("copy_arrays", [ndarray](nb::list targets, nb::list sources) {
        if (targets.size() != sources.size())
            throw nb::value_error("copy_arrays expected two lists of one length");
        const auto as_array = [ndarray](PyObject* x) {
            return reinterpret_cast<PyObject*>(Py_TYPE(x)) == ndarray
                       ? reinterpret_cast<PyArrayObject*>(x)
                       : nullptr;
        };
        nb::list skipped;
        for (std::size_t i = 0; i < targets.size(); i++) {
            PyArrayObject* target = as_array(PyList_GET_ITEM(targets.ptr(), i));
            PyArrayObject* source = as_array(PyList_GET_ITEM(sources.ptr(), i));
            if (!target || !source || !copy_plain_array(target, source)) skipped.append(i);
        }
        return skipped;
    });
}

}  // namespace hpcai::cpu
