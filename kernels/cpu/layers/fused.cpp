#include "fused.hpp"

#include <nanobind/stl/pair.h>

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/ndarraytypes.h>

#include <type_traits>

#include "fused_loops.hpp"
#include "../base/parallel.hpp"
#include "../base/simd.hpp"

namespace nb = nanobind;

namespace hpcai::cpu::fused {
namespace {

PyTypeObject* ndarray = nullptr;

template <class T>
constexpr int kTypeNumber = NPY_NOTYPE;
template <>
constexpr int kTypeNumber<float> = NPY_FLOAT32;
template <>
constexpr int kTypeNumber<double> = NPY_FLOAT64;
template <>
constexpr int kTypeNumber<std::uint8_t> = NPY_UINT8;
template <>
constexpr int kTypeNumber<std::int64_t> = NPY_INT64;

// How Python passes a loop's parameter. nanobind converts numbers.
template <class T>
struct Parameter {
    using Passed = T;
    static bool accepts(T) { return true; }
    static T from(T number) { return number; }
    static T rows(T number, Index, Index) { return number; }
};

template <class T, bool kIsTable>
struct Parameter<Array<T, kIsTable>> {
    using Converted = Array<T, kIsTable>;
    using Passed = nb::handle;

    static bool accepts(nb::handle x) {
        if (!PyObject_TypeCheck(x.ptr(), ndarray)) return false;
        auto* array = reinterpret_cast<PyArrayObject*>(x.ptr());
        if (PyArray_TYPE(array) != kTypeNumber<std::remove_const_t<T>>) return false;
        if (!PyArray_ISNBO(PyArray_DESCR(array)->byteorder)) return false;
        return PyArray_CHKFLAGS(array, std::is_const_v<T> ? NPY_ARRAY_CARRAY_RO : NPY_ARRAY_CARRAY);
    }

    static Converted from(nb::handle x) {
        auto* array = reinterpret_cast<PyArrayObject*>(x.ptr());
        Converted whole{static_cast<T*>(PyArray_DATA(array)), {}, 1, 0};
        std::copy_n(PyArray_DIMS(array), std::min(kMaxDims, PyArray_NDIM(array)), whole.shape);
        for (int axis = 0; axis < PyArray_NDIM(array); axis++)
            whole.size *= PyArray_DIM(array, axis);
        return whole;
    }

    static Converted rows(Converted x, Index first, Index count) {
        if (kIsTable || count == x.shape[0]) return x;
        const Index row_length = x.size / x.shape[0];
        x.data += first * row_length;
        x.size = count * row_length;
        x.shape[0] = count;
        x.first_row = first;
        return x;
    }
};

// BY_ROWS: threads share the rows of a loop's arrays, which all have the same number of them.
enum Threads { ONE, BY_ROWS };

template <Threads kThreads, auto Loop, class... Arguments>
auto without_gil(Out out, Arguments... arguments) {
    nb::gil_scoped_release released;
    if constexpr (kThreads == ONE) {
        return vectorized<Loop>(out, arguments...);
    } else if (out.size) {
        parallel_for(out.shape[0], 4 * out.size / out.shape[0], [&](Index first, Index count) {
            vectorized<Loop>(Parameter<Out>::rows(out, first, count),
                             Parameter<Arguments>::rows(arguments, first, count)...);
        });
    }
}

// Runs the first of the loops that accepts the arrays. The loops differ only in dtypes.
template <Threads kThreads, auto... Loops>
struct FirstOf {
    template <class... Passed>
    static nb::object call(Passed...) {
        return nb::borrow(Py_NotImplemented);
    }
};

template <Threads kThreads, class Result, class... Parameters, Result (*Loop)(Parameters...),
          auto... Others>
struct FirstOf<kThreads, Loop, Others...> {
    static nb::object call(typename Parameter<Parameters>::Passed... passed) {
        if (!(Parameter<Parameters>::accepts(passed) && ...))
            return FirstOf<kThreads, Others...>::call(passed...);
        if constexpr (std::is_void_v<Result>) {
            without_gil<kThreads, Loop>(Parameter<Parameters>::from(passed)...);
            return nb::none();
        } else {
            return nb::cast(without_gil<kThreads, Loop>(Parameter<Parameters>::from(passed)...));
        }
    }
};

void add_loops(nb::module_ module) {
    ndarray = reinterpret_cast<PyTypeObject*>(nb::module_::import_("numpy").attr("ndarray").ptr());
    module.def("gather",
               &FirstOf<BY_ROWS, gather<float>, gather<std::uint8_t>, gather<double>>::call);
    module.def("embed", &FirstOf<BY_ROWS, embed>::call);
    module.def("embed_backward", &FirstOf<ONE, embed_backward>::call);
    module.def("im2col", &FirstOf<ONE, im2col>::call);
    module.def("gelu_f32", &FirstOf<BY_ROWS, gelu_f32>::call);
    module.def("gelu_backward_f32", &FirstOf<BY_ROWS, gelu_backward_f32>::call);
    module.def("relu_backward", &FirstOf<BY_ROWS, relu_backward>::call);
    module.def("dropout", &FirstOf<BY_ROWS, dropout>::call);
    module.def("gate", &FirstOf<BY_ROWS, gate>::call);
    module.def("gate_backward", &FirstOf<BY_ROWS, gate_backward>::call);
    module.def("rotary", &FirstOf<BY_ROWS, rotary<false>>::call);
    module.def("rotary_backward", &FirstOf<BY_ROWS, rotary<true>>::call);
    module.def("softmax_cross_entropy", &FirstOf<ONE, softmax_cross_entropy>::call);
    module.def("weighted_softmax_cross_entropy",
               &FirstOf<ONE, weighted_softmax_cross_entropy>::call);
    module.def("cross_entropy_backward", &FirstOf<BY_ROWS, cross_entropy_backward>::call);
    module.def("squared_errors",
               &FirstOf<ONE, squared_errors<float>, squared_errors<double>>::call);
    module.def("sgd", &FirstOf<BY_ROWS, sgd>::call);
    module.def("momentum", &FirstOf<BY_ROWS, momentum>::call);
    module.def("nesterov", &FirstOf<BY_ROWS, nesterov>::call);
    module.def("adam", &FirstOf<BY_ROWS, adam>::call);
    module.def("lamb_direction", &FirstOf<BY_ROWS, lamb_direction>::call);
    module.def("lamb_step", &FirstOf<BY_ROWS, lamb_step>::call);
}

}  // namespace
}  // namespace hpcai::cpu::fused

void hpcai::cpu::add_fused(nb::module_& module) { fused::add_loops(module.def_submodule("fused")); }
