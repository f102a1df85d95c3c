// CheckedOperation: an operation behind a cache of its argument checks, which
// hpcai/ops/signature.py declares.
//
//     CheckedOperation(operation, check, bind, defaults, count, arrays, scalars, disjoint)
//
// `check(args)` checks everything and raises, or returns the upper limits of index arrays; for GPU
// arrays it returns the function that runs the call instead of the operation. Accepted CPU calls
// are cached by dtypes, shapes and the scalars that shapes depend on. A call skips `check` if it
// matches a cached call, its memory is as declared, its arrays do not overlap and its indices are
// below their limits. So this file accepts nothing that `check` would refuse, and has no messages
// of its own. Between kernels that evict the caches, the check in Python takes 10 to 20 us, and
// this check 1 us.
#include "signature.hpp"

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/arrayobject.h>
#include <structmember.h>

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <new>
#include <vector>

namespace hpcai::cpu {
namespace {

struct ArrayRule {
    HPCAI_ARRAY_RULE(HPCAI_FIELD)
};
struct ScalarRule {
    HPCAI_SCALAR_RULE(HPCAI_FIELD)
};

struct Pair {
    Py_ssize_t a, b;  // positions of arguments
};

using Key = std::vector<std::uint64_t>;

// An accepted call. It holds the objects whose addresses are in its key, so that no other object
// gets these addresses.
struct CachedCall {
    Key key;
    std::vector<PyObject*> held;
    std::vector<std::uint64_t> limits;
};

struct Cache {
    std::vector<std::uint64_t> hashes;
    std::vector<CachedCall> calls;

    void clear() {
        for (CachedCall& call : calls)
            for (PyObject* object : call.held) Py_DECREF(object);
        calls.clear();
        hashes.clear();
    }
};

struct Rules {
    Py_ssize_t count;  // of arguments
    std::vector<ArrayRule> arrays;
    std::vector<ScalarRule> scalars;
    std::vector<Pair> disjoint;
    Key key;  // of the current call
    Cache cache;
};

struct CheckedOperation {
    PyObject_HEAD
    vectorcallfunc call;
    // defaults: a tuple, of the last arguments
    PyObject *operation, *check, *bind, *defaults, *dict;
    Rules* rules;
};

std::uint64_t hash_of(const Key& key) {
    std::uint64_t hash = key.size();
    for (std::uint64_t word : key) {
        hash = (hash ^ word) * 0x9E3779B97F4A7C15u;
        hash ^= hash >> 29;
    }
    return hash;
}

PyArrayObject* array_of(PyObject* x) {
    return Py_TYPE(x) == &PyArray_Type ? reinterpret_cast<PyArrayObject*>(x) : nullptr;
}

// True if an array's memory is as declared; its dtype and shape go into the key.
bool add_array(const ArrayRule& rule, PyObject* x, Key& key) {
    if (x == Py_None && rule.optional) {
        key.push_back(0);
        return true;
    }
    PyArrayObject* array = array_of(x);
    if (!array) return false;
    const int readable = rule.strided && !rule.limited ? NPY_ARRAY_ALIGNED : NPY_ARRAY_CARRAY_RO;
    const int required = rule.written ? NPY_ARRAY_CARRAY : readable;
    if ((PyArray_FLAGS(array) & required) != required) return false;
    const int dims = PyArray_NDIM(array);
    key.push_back(reinterpret_cast<std::uint64_t>(PyArray_DESCR(array)));
    key.push_back(std::uint64_t(dims));
    for (int i = 0; i < dims; ++i) key.push_back(std::uint64_t(PyArray_DIM(array, i)));
    return true;
}

// True if a scalar has the expected built-in type. If shapes depend on it, its type and value go
// into the key.
bool add_scalar(const ScalarRule& rule, PyObject* x, Key& key) {
    std::uint64_t value = 0;
    if (x == Py_None && rule.optional) {
        // None has no value.
    } else if (rule.letter == STR) {
        if (!PyUnicode_CheckExact(x)) return false;
        value = reinterpret_cast<std::uint64_t>(x);
    } else if (rule.letter == BOOL) {
        if (x != Py_True && x != Py_False) return false;
        value = x == Py_True;
    } else if (rule.letter == FLOAT && PyFloat_CheckExact(x)) {
        const double number = PyFloat_AS_DOUBLE(x);
        std::memcpy(&value, &number, sizeof value);
    } else if (!PyLong_CheckExact(x)) {
        return false;
    } else if (rule.letter == U32 || rule.letter == U64) {
        value = PyLong_AsUnsignedLongLong(x);
        if (PyErr_Occurred()) {
            PyErr_Clear();
            return false;
        }
        if (rule.letter == U32 && value >> 32) return false;
    } else {
        int overflow = 0;
        value = std::uint64_t(PyLong_AsLongLongAndOverflow(x, &overflow));
        if (overflow) return false;
    }
    if (rule.shaping) {
        key.push_back(reinterpret_cast<std::uint64_t>(Py_TYPE(x)));
        key.push_back(value);
    }
    return true;
}

struct Extent {
    const char *low, *high;
};

// The bytes from an array's first to its last.
Extent extent(PyArrayObject* array) {
    Extent bytes{PyArray_BYTES(array), PyArray_BYTES(array)};
    for (int i = 0; i < PyArray_NDIM(array); ++i) {
        const npy_intp offset = (PyArray_DIM(array, i) - 1) * PyArray_STRIDE(array, i);
        if (PyArray_DIM(array, i) == 0) return {bytes.low, bytes.low};
        (offset < 0 ? bytes.low : bytes.high) += offset;
    }
    bytes.high += PyArray_ITEMSIZE(array);
    return bytes;
}

bool overlap(PyObject* one, PyObject* two) {
    PyArrayObject* a = array_of(one);
    PyArrayObject* b = array_of(two);
    if (!a || !b) return false;  // one is None
    const Extent x = extent(a);
    const Extent y = extent(b);
    return x.low < y.high && y.low < x.high;
}

template <typename Unsigned>
bool all_below(const void* values, std::size_t n, std::uint64_t limit) {
    const Unsigned* x = static_cast<const Unsigned*>(values);
    Unsigned maximum = 0;
    for (std::size_t i = 0; i < n; ++i) maximum = x[i] > maximum ? x[i] : maximum;
    return n == 0 || maximum < limit;
}

// True if all values, which are integers, are at least 0 and below the limit. As unsigned, a
// negative one is large.
bool values_below(PyArrayObject* array, std::uint64_t limit) {
    std::size_t n = 1;
    for (int i = 0; i < PyArray_NDIM(array); ++i) n *= std::size_t(PyArray_DIM(array, i));
    switch (PyArray_ITEMSIZE(array)) {
        case 1: return all_below<std::uint8_t>(PyArray_DATA(array), n, limit);
        case 2: return all_below<std::uint16_t>(PyArray_DATA(array), n, limit);
        case 4: return all_below<std::uint32_t>(PyArray_DATA(array), n, limit);
        case 8: return all_below<std::uint64_t>(PyArray_DATA(array), n, limit);
        default: return false;
    }
}

// True if the arguments are as declared, except for dtypes and shapes, which become the key.
bool is_plain_call(Rules& rules, PyObject* const* args) {
    rules.key.clear();
    for (const ArrayRule& rule : rules.arrays)
        if (!add_array(rule, args[rule.position], rules.key)) return false;
    for (const ScalarRule& rule : rules.scalars)
        if (!add_scalar(rule, args[rule.position], rules.key)) return false;
    for (const Pair& pair : rules.disjoint)
        if (overlap(args[pair.a], args[pair.b])) return false;
    return true;
}

const CachedCall* find(const Cache& cache, const Key& key, std::uint64_t hash) {
    for (std::size_t i = 0; i < cache.hashes.size(); ++i)
        if (cache.hashes[i] == hash && cache.calls[i].key == key) return &cache.calls[i];
    return nullptr;
}

bool indices_in_range(const Rules& rules, const CachedCall& cached, PyObject* const* args) {
    std::size_t i = 0;
    for (const ArrayRule& rule : rules.arrays)
        if (rule.limited && args[rule.position] != Py_None &&
            !values_below(array_of(args[rule.position]), cached.limits[i++]))
            return false;
    return true;
}

void remember(Rules& rules, PyObject* const* args, Key&& key, std::uint64_t hash,
              PyObject* limits) {
    CachedCall cached{std::move(key), {}, {}};
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(limits); ++i) {
        cached.limits.push_back(PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(limits, i)));
        if (PyErr_Occurred()) return PyErr_Clear();
    }
    std::size_t limited = 0;
    for (const ArrayRule& rule : rules.arrays) {
        if (PyArrayObject* array = array_of(args[rule.position]))
            cached.held.push_back(reinterpret_cast<PyObject*>(PyArray_DESCR(array)));
        limited += rule.limited && args[rule.position] != Py_None;
    }
    if (limited != cached.limits.size()) return;
    for (const ScalarRule& rule : rules.scalars)
        if (rule.shaping) cached.held.push_back(args[rule.position]);
    if (rules.cache.calls.size() >= kMaxCachedShapes) rules.cache.clear();
    // so that a failed allocation leaves both lists equally long
    rules.cache.hashes.reserve(kMaxCachedShapes);
    rules.cache.calls.push_back(std::move(cached));
    rules.cache.hashes.push_back(hash);
    for (PyObject* object : rules.cache.calls.back().held) Py_INCREF(object);
}

// Run the check in Python. Returns its limits, or nullptr with its error set.
PyObject* run_python_check(CheckedOperation* wrapper, PyObject* const* args) {
    PyObject* all = PyTuple_New(wrapper->rules->count);
    if (!all) return nullptr;
    for (Py_ssize_t i = 0; i < wrapper->rules->count; ++i)
        PyTuple_SET_ITEM(all, i, Py_NewRef(args[i]));
    PyObject* limits = PyObject_CallOneArg(wrapper->check, all);
    Py_DECREF(all);
    return limits;
}

PyObject* enter(CheckedOperation* wrapper, PyObject* const* args) {
    Rules& rules = *wrapper->rules;
    const bool is_plain = is_plain_call(rules, args);
    const std::uint64_t hash = is_plain ? hash_of(rules.key) : 0;
    const CachedCall* cached = is_plain ? find(rules.cache, rules.key, hash) : nullptr;
    if (!cached || !indices_in_range(rules, *cached, args)) {
        Key key = rules.key;  // other calls may come while the check runs
        PyObject* limits = run_python_check(wrapper, args);
        if (!limits) return nullptr;
        if (PyCallable_Check(limits)) {
            PyObject* result = PyObject_Vectorcall(limits, args, std::size_t(rules.count), nullptr);
            Py_DECREF(limits);
            return result;
        }
        if (is_plain && !cached && PyTuple_CheckExact(limits) && !find(rules.cache, key, hash))
            remember(rules, args, std::move(key), hash, limits);
        Py_DECREF(limits);
    }
    return PyObject_Vectorcall(wrapper->operation, args, std::size_t(rules.count), nullptr);
}

// Python binds keyword arguments, and returns all arguments in order.
PyObject* call_with_keywords(CheckedOperation* wrapper, PyObject* const* args, std::size_t nargs,
                             PyObject* names) {
    PyObject* all = PyObject_Vectorcall(wrapper->bind, args, nargs, names);
    if (!all) return nullptr;
    PyObject* result = nullptr;
    if (PyTuple_CheckExact(all) && PyTuple_GET_SIZE(all) == wrapper->rules->count)
        result = enter(wrapper, reinterpret_cast<PyTupleObject*>(all)->ob_item);
    else
        PyErr_SetString(PyExc_SystemError, "bind must return a tuple of all arguments");
    Py_DECREF(all);
    return result;
}

PyObject* call(PyObject* self, PyObject* const* args, std::size_t nargsf, PyObject* names) try {
    CheckedOperation* wrapper = reinterpret_cast<CheckedOperation*>(self);
    const Py_ssize_t nargs = PyVectorcall_NARGS(nargsf);
    const Py_ssize_t missing = wrapper->rules->count - nargs;
    const Py_ssize_t defaults = PyTuple_GET_SIZE(wrapper->defaults);
    if (missing < 0 || missing > defaults || (names && PyTuple_GET_SIZE(names) > 0))
        return call_with_keywords(wrapper, args, std::size_t(nargs), names);
    if (missing == 0) return enter(wrapper, args);
    std::vector<PyObject*> all(args, args + nargs);
    for (Py_ssize_t i = defaults - missing; i < defaults; ++i)
        all.push_back(PyTuple_GET_ITEM(wrapper->defaults, i));
    return enter(wrapper, all.data());
} catch (const std::bad_alloc&) {
    return PyErr_NoMemory();
}

// ---- the type

void read(PyObject* x, bool& out) { out = x && PyObject_IsTrue(x) == 1; }
void read(PyObject* x, Py_ssize_t& out) { out = PyLong_AsSsize_t(x); }
void read(PyObject* x, char& out) {
    const char* text = x ? PyUnicode_AsUTF8(x) : nullptr;
    out = text ? *text : '?';
}

#define READ(NAME, TYPE) read(PyTuple_GetItem(rule, at++), parsed.NAME);
ArrayRule array_rule(PyObject* rule) {
    ArrayRule parsed;
    Py_ssize_t at = 0;
    HPCAI_ARRAY_RULE(READ)
    return parsed;
}
ScalarRule scalar_rule(PyObject* rule) {
    ScalarRule parsed;
    Py_ssize_t at = 0;
    HPCAI_SCALAR_RULE(READ)
    return parsed;
}

bool read_rules(Rules& rules, PyObject* arrays, PyObject* scalars, PyObject* disjoint) {
    for (Py_ssize_t i = 0; i < PyList_Size(arrays); ++i)
        rules.arrays.push_back(array_rule(PyList_GetItem(arrays, i)));
    for (Py_ssize_t i = 0; i < PyList_Size(scalars); ++i)
        rules.scalars.push_back(scalar_rule(PyList_GetItem(scalars, i)));
    for (Py_ssize_t i = 0; i < PyList_Size(disjoint); ++i) {
        PyObject* pair = PyList_GetItem(disjoint, i);
        rules.disjoint.push_back({PyLong_AsSsize_t(PyTuple_GetItem(pair, 0)),
                                  PyLong_AsSsize_t(PyTuple_GetItem(pair, 1))});
    }
    return !PyErr_Occurred();
}

PyObject* make(PyTypeObject* type, PyObject* args, PyObject*) {
    PyObject *operation, *check, *bind, *defaults, *arrays, *scalars, *disjoint;
    Py_ssize_t count;
    if (!PyArg_ParseTuple(args, "OOOO!nO!O!O!", &operation, &check, &bind, &PyTuple_Type, &defaults,
                          &count, &PyList_Type, &arrays, &PyList_Type, &scalars, &PyList_Type,
                          &disjoint))
        return nullptr;
    PyObject* self = type->tp_alloc(type, 0);
    if (!self) return nullptr;
    CheckedOperation* wrapper = reinterpret_cast<CheckedOperation*>(self);
    wrapper->call = call;
    wrapper->operation = Py_NewRef(operation);
    wrapper->check = Py_NewRef(check);
    wrapper->bind = Py_NewRef(bind);
    wrapper->defaults = Py_NewRef(defaults);
    wrapper->dict = PyDict_New();
    try {
        wrapper->rules = new Rules{count, {}, {}, {}, {}, {}};
        if (wrapper->dict && read_rules(*wrapper->rules, arrays, scalars, disjoint)) return self;
    } catch (const std::bad_alloc&) {
        PyErr_NoMemory();
    }
    Py_DECREF(self);
    return nullptr;
}

int traverse(PyObject* self, visitproc visit, void* arg) {
    CheckedOperation* wrapper = reinterpret_cast<CheckedOperation*>(self);
    Py_VISIT(Py_TYPE(self));
    Py_VISIT(wrapper->operation);
    Py_VISIT(wrapper->check);
    Py_VISIT(wrapper->bind);
    Py_VISIT(wrapper->defaults);
    Py_VISIT(wrapper->dict);
    return 0;
}

int clear(PyObject* self) {
    CheckedOperation* wrapper = reinterpret_cast<CheckedOperation*>(self);
    Py_CLEAR(wrapper->operation);
    Py_CLEAR(wrapper->check);
    Py_CLEAR(wrapper->bind);
    Py_CLEAR(wrapper->defaults);
    Py_CLEAR(wrapper->dict);
    return 0;
}

void dealloc(PyObject* self) {
    PyTypeObject* type = Py_TYPE(self);
    PyObject_GC_UnTrack(self);
    clear(self);
    if (Rules* rules = reinterpret_cast<CheckedOperation*>(self)->rules) {
        rules->cache.clear();
        delete rules;
    }
    type->tp_free(self);
    Py_DECREF(type);
}

// Binds to an instance, as a function does.
PyObject* get(PyObject* self, PyObject* instance, PyObject*) {
    return instance && instance != Py_None ? PyMethod_New(self, instance) : Py_NewRef(self);
}

// Pickled by its name, as functions are.
PyObject* reduce(PyObject* self, PyObject*) { return PyObject_GetAttrString(self, "__qualname__"); }

PyObject* repr(PyObject* self) {
    return PyUnicode_FromFormat("<checked %R>",
                                reinterpret_cast<CheckedOperation*>(self)->operation);
}

PyMemberDef members[] = {
    {"__vectorcalloffset__", T_PYSSIZET, offsetof(CheckedOperation, call), READONLY, nullptr},
    {"__dictoffset__", T_PYSSIZET, offsetof(CheckedOperation, dict), READONLY, nullptr},
    {nullptr, 0, 0, 0, nullptr},
};

PyMethodDef methods[] = {
    {"__reduce__", reduce, METH_NOARGS, nullptr},
    {nullptr, nullptr, 0, nullptr},
};

PyGetSetDef attributes[] = {
    {"__dict__", PyObject_GenericGetDict, PyObject_GenericSetDict, nullptr, nullptr},
    {nullptr, nullptr, nullptr, nullptr, nullptr},
};

PyType_Slot slots[] = {
    {Py_tp_new, reinterpret_cast<void*>(make)},
    {Py_tp_dealloc, reinterpret_cast<void*>(dealloc)},
    {Py_tp_traverse, reinterpret_cast<void*>(traverse)},
    {Py_tp_clear, reinterpret_cast<void*>(clear)},
    {Py_tp_call, reinterpret_cast<void*>(PyVectorcall_Call)},
    {Py_tp_descr_get, reinterpret_cast<void*>(get)},
    {Py_tp_repr, reinterpret_cast<void*>(repr)},
    {Py_tp_getattro, reinterpret_cast<void*>(PyObject_GenericGetAttr)},
    {Py_tp_setattro, reinterpret_cast<void*>(PyObject_GenericSetAttr)},
    {Py_tp_members, members},
    {Py_tp_getset, attributes},
    {Py_tp_methods, methods},
    {0, nullptr},
};

PyType_Spec spec = {
    "hpcai._native.CheckedOperation",
    sizeof(CheckedOperation),
    0,
    Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_HAVE_VECTORCALL,
    slots,
};

}  // namespace

bool add_checked_operation(PyObject* module) {
    if (PyArray_ImportNumPyAPI() < 0) return false;
    PyObject* type = PyType_FromSpec(&spec);
    const bool added = type && PyModule_AddObjectRef(module, "CheckedOperation", type) == 0;
    Py_XDECREF(type);
    return added;
}

void* address_of(PyObject* x) {
    if (PyArray_Check(x)) return PyArray_DATA(reinterpret_cast<PyArrayObject*>(x));
    PyErr_Format(PyExc_TypeError, "expected a numpy array, got %s", Py_TYPE(x)->tp_name);
    return nullptr;
}

}  // namespace hpcai::cpu
