// The fast path of the argument checks of hpcai/ops/signature.py.
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <cstddef>

#include "../base/tables.hpp"

namespace hpcai::cpu {

constexpr std::size_t kMaxCachedShapes = 1024;  // calls that the check of one operation caches

// The rules for an array and for a scalar: Python passes tuples of these fields, in this order.
#define HPCAI_ARRAY_RULE(EACH) \
    EACH(position, Py_ssize_t) \
    EACH(written, bool)        \
    EACH(strided, bool)        \
    EACH(optional, bool)       \
    EACH(limited, bool)
#define HPCAI_SCALAR_RULE(EACH) \
    EACH(position, Py_ssize_t)  \
    EACH(letter, char)          \
    EACH(optional, bool)        \
    EACH(shaping, bool)

// Annotations of scalars, and the letters by which rules know them.
#define HPCAI_SCALARS(EACH) \
    EACH(INT, 'i')          \
    EACH(U32, 'u')          \
    EACH(U64, 'U')          \
    EACH(FLOAT, 'f')        \
    EACH(BOOL, 'b')         \
    EACH(STR, 's')
#define HPCAI_LETTER(NAME, LETTER) NAME = LETTER,
enum Letter : char { HPCAI_SCALARS(HPCAI_LETTER) };

// Adds the type `CheckedOperation` to a module. False, with Python's error set, if it could not.
bool add_checked_operation(PyObject* module);

// The address of a numpy array's data; null, with Python's error set, if `x` is not an array.
void* address_of(PyObject* x);

}  // namespace hpcai::cpu
