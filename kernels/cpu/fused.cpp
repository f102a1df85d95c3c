#include "fused.hpp"

#include <nanobind/stl/pair.h>

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/ndarraytypes.h>

#include <type_traits>

#include "fused_loops.hpp"
#include "simd.hpp"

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
};

template <class T>
struct Parameter<Array<T>> {
    using Passed = nb::handle;

    static bool accepts(nb::handle x) {
        if (!PyObject_TypeCheck(x.ptr(), ndarray)) return false;
        auto* array = reinterpret_cast<PyArrayObject*>(x.ptr());
        if (PyArray_TYPE(array) != kTypeNumber<std::remove_const_t<T>>) return false;
        if (!PyArray_ISNBO(PyArray_DESCR(array)->byteorder)) return false;
        return PyArray_CHKFLAGS(array, std::is_const_v<T> ? NPY_ARRAY_CARRAY_RO : NPY_ARRAY_CARRAY);
    }

    static Array<T> from(nb::handle x) {
        auto* array = reinterpret_cast<PyArrayObject*>(x.ptr());
        Index size = 1;
        for (int axis = 0; axis < PyArray_NDIM(array); axis++) size *= PyArray_DIM(array, axis);
        return {static_cast<T*>(PyArray_DATA(array)), PyArray_DIMS(array), size};
    }
};

template <auto Loop, class... Arguments>
auto without_gil(Arguments... arguments) {
    nb::gil_scoped_release released;
    return vectorized<Loop>(arguments...);
}

// Runs the first of the loops that accepts the arrays. The loops differ only in dtypes.
template <auto... Loops>
struct FirstOf {
    template <class... Passed>
    static nb::object call(Passed...) {
        return nb::borrow(Py_NotImplemented);
    }
};

template <class Result, class... Parameters, Result (*Loop)(Parameters...), auto... Others>
struct FirstOf<Loop, Others...> {
    static nb::object call(typename Parameter<Parameters>::Passed... passed) {
        if (!(Parameter<Parameters>::accepts(passed) && ...))
            return FirstOf<Others...>::call(passed...);
        if constexpr (std::is_void_v<Result>) {
            without_gil<Loop>(Parameter<Parameters>::from(passed)...);
            return nb::none();
        } else {
            return nb::cast(without_gil<Loop>(Parameter<Parameters>::from(passed)...));
        }
    }
};

void add_loops(nb::module_ module) {
    ndarray = reinterpret_cast<PyTypeObject*>(nb::module_::import_("numpy").attr("ndarray").ptr());
    module.def("gather", &FirstOf<gather<float>, gather<std::uint8_t>, gather<double>>::call);
    module.def("embed", &FirstOf<embed>::call);
    module.def("embed_backward", &FirstOf<embed_backward>::call);
    module.def("im2col", &FirstOf<im2col>::call);
    module.def("gelu_f32", &FirstOf<gelu_f32>::call);
    module.def("gelu_backward_f32", &FirstOf<gelu_backward_f32>::call);
    module.def("relu_backward", &FirstOf<relu_backward>::call);
    module.def("dropout", &FirstOf<dropout>::call);
    module.def("gate", &FirstOf<gate>::call);
    module.def("gate_backward", &FirstOf<gate_backward>::call);
    module.def("rotary", &FirstOf<rotary<false>>::call);
    module.def("rotary_backward", &FirstOf<rotary<true>>::call);
    module.def("softmax_cross_entropy", &FirstOf<softmax_cross_entropy>::call);
    module.def("weighted_softmax_cross_entropy", &FirstOf<weighted_softmax_cross_entropy>::call);
    module.def("cross_entropy_backward", &FirstOf<cross_entropy_backward>::call);
    module.def("sgd", &FirstOf<sgd>::call);
    module.def("momentum", &FirstOf<momentum>::call);
    module.def("nesterov", &FirstOf<nesterov>::call);
    module.def("adam", &FirstOf<adam>::call);
    module.def("lamb_direction", &FirstOf<lamb_direction>::call);
    module.def("lamb_step", &FirstOf<lamb_step>::call);
}

}  // namespace
}  // namespace hpcai::cpu::fused

void hpcai::cpu::add_fused(nb::module_& module) { fused::add_loops(module.def_submodule("fused")); }
