// A *plain* tensor is of the class Tensor or Parameter, lies in the host's memory, has a dtype that
// numpy knows, and has no pending negation or conjugation. Python handles all others.
//
// Tensors are read by DLPack, so nothing here is linked against PyTorch. Each call reads the tensor
// anew, since it may have been resized. A view keeps its tensor alive; unlike `Tensor.numpy`, it
// does not forbid resizing the storage, which FSDP does.
#include "tensors.hpp"

#include <nanobind/ndarray.h>

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/arrayobject.h>

#include <cstdint>

#include "tensor_pages.hpp"

namespace nb = nanobind;

namespace hpcai::cpu {
namespace {

using DlTensor = nb::dlpack::dltensor;
using DlCode = nb::dlpack::dtype_code;

constexpr int kMaxAxes = 32;  // of numpy 1

// The start of DLPack's DLPackExchangeAPI, version 1. It reads a tensor without allocating.
struct ExchangeApi {
    std::uint32_t major, minor;
    void *previous, *allocate, *export_managed, *import_managed;
    int (*read)(void* tensor, DlTensor* out);
};

// What is used of PyTorch. These objects are never freed.
struct Torch {
    PyObject *tensor = nullptr, *parameter;
    PyObject *requires_grad, *is_neg, *is_conj;  // descriptors of the class
    PyObject* to_dlpack;
    const ExchangeApi* exchange = nullptr;  // null before PyTorch 2.10
} torch;

PyObject* torch_name;
int bfloat16_number;

// Fill in `torch`, once the program has imported it.
void find_torch() try {
    const nb::handle module = PyDict_GetItem(PyImport_GetModuleDict(), torch_name);
    if (!module.is_valid()) return;
    const auto kept = [](nb::object x) { return x.release().ptr(); };
    const nb::object tensor = module.attr("Tensor");
    torch.to_dlpack = kept(module.attr("_C").attr("_to_dlpack"));
    torch.parameter = kept(module.attr("nn").attr("Parameter"));
    torch.requires_grad = kept(module.attr("_C").attr("TensorBase").attr("requires_grad"));
    torch.is_neg = kept(tensor.attr("is_neg"));
    torch.is_conj = kept(tensor.attr("is_conj"));
    const nb::object capsule = nb::getattr(tensor, "__dlpack_c_exchange_api__", nb::none());
    if (PyCapsule_IsValid(capsule.ptr(), "dlpack_exchange_api")) {
        const auto* api =
            static_cast<ExchangeApi*>(PyCapsule_GetPointer(capsule.ptr(), "dlpack_exchange_api"));
        if (api->major == 1 && api->read) torch.exchange = api;
    }
    const nb::object bfloat16 = nb::module_::import_("ml_dtypes").attr("bfloat16");
    bfloat16_number =
        nb::cast<int>(nb::module_::import_("numpy").attr("dtype")(bfloat16).attr("num"));
    torch.tensor = kept(tensor);
} catch (const nb::python_error&) {
    // The import has not finished.
}

bool is_tensor(PyObject* x) {
    if (!torch.tensor) find_torch();
    auto* const type = reinterpret_cast<PyObject*>(Py_TYPE(x));
    return torch.tensor && (type == torch.tensor || type == torch.parameter);
}

bool is_true(PyObject* answer) {
    if (!answer) throw nb::python_error();
    return nb::steal(answer).ptr() == Py_True;
}

bool requires_grad(PyObject* x) {
    return is_true(Py_TYPE(torch.requires_grad)->tp_descr_get(torch.requires_grad, x, nullptr));
}

// numpy's number of a dtype; -1 if it has none.
int type_number(nb::dlpack::dtype dtype) {
    // for 8, 16, 32, 64 and 128 bits
    static constexpr int kInts[] = {NPY_INT8, NPY_INT16, NPY_INT32, NPY_INT64, -1};
    static constexpr int kUnsigned[] = {NPY_UINT8, NPY_UINT16, NPY_UINT32, NPY_UINT64, -1};
    static constexpr int kFloats[] = {-1, NPY_FLOAT16, NPY_FLOAT32, NPY_FLOAT64, -1};
    static constexpr int kComplex[] = {-1, -1, -1, NPY_COMPLEX64, NPY_COMPLEX128};
    if (dtype.lanes != 1 || dtype.bits < 8) return -1;
    const int width = __builtin_ctz(dtype.bits / 8);
    switch (DlCode(dtype.code)) {
        case DlCode::Int: return kInts[width];
        case DlCode::UInt: return kUnsigned[width];
        case DlCode::Float: return kFloats[width];
        case DlCode::Complex: return kComplex[width];
        case DlCode::Bfloat: return bfloat16_number;
        case DlCode::Bool: return NPY_BOOL;
        default: return -1;
    }
}

// Describe a tensor, and return an object that keeps it and the description alive. Null if PyTorch
// does not export it, as a sparse one.
nb::object exported(PyObject* x, DlTensor& tensor) {
    if (torch.exchange) {
        if (torch.exchange->read(x, &tensor) == 0) return nb::borrow(x);
    } else if (nb::object capsule = nb::steal(PyObject_CallOneArg(torch.to_dlpack, x))) {
        if (const void* managed = PyCapsule_GetPointer(capsule.ptr(), "dltensor")) {
            tensor = *static_cast<const DlTensor*>(managed);
            return capsule;
        }
    }
    PyErr_Clear();
    return {};
}

// The view of a plain tensor; else null. is_flat: with one axis, and only if it is in C order.
nb::object view_of(PyObject* x, bool is_flat) {
    if (is_true(PyObject_CallOneArg(torch.is_neg, x))) return {};
    DlTensor tensor;
    nb::object owner = exported(x, tensor);
    if (!owner.is_valid() || tensor.device.device_type != nb::device::cpu::value) return {};
    const int type = type_number(tensor.dtype);
    if (type < 0 || tensor.ndim > kMaxAxes) return {};
    if (PyTypeNum_ISCOMPLEX(type) && is_true(PyObject_CallOneArg(torch.is_conj, x))) return {};

    npy_intp shape[kMaxAxes], strides[kMaxAxes], count = 1;
    bool is_c_order = true;
    for (int axis = tensor.ndim - 1; axis >= 0; --axis) {
        const npy_intp stride = tensor.strides ? tensor.strides[axis] : count;
        shape[axis] = tensor.shape[axis];
        strides[axis] = stride * (tensor.dtype.bits / 8);
        is_c_order &= shape[axis] == 1 || stride == count;
        count *= shape[axis];
    }
    if (count && (!tensor.data || (is_flat && !is_c_order))) return {};

    char* const data = count ? static_cast<char*>(tensor.data) + tensor.byte_offset : nullptr;
    const nb::object view = nb::steal(
        PyArray_NewFromDescr(&PyArray_Type, PyArray_DescrFromType(type), is_flat ? 1 : tensor.ndim,
                             is_flat ? &count : shape, is_flat || !count ? nullptr : strides, data,
                             data ? NPY_ARRAY_WRITEABLE : 0, nullptr));
    if (!view.is_valid()) throw nb::python_error();
    if (data)
        PyArray_SetBaseObject(reinterpret_cast<PyArrayObject*>(view.ptr()), owner.release().ptr());
    return view;
}

// The flat view of each tensor; None unless all have one.
nb::object flat_views(nb::list tensors) {
    nb::list views;
    for (std::size_t i = 0; i < tensors.size(); ++i) {
        const nb::object view = flat_view(nb::object(tensors[i]).ptr());
        if (!view.is_valid()) return nb::none();
        views.append(view);
    }
    return std::move(views);
}

}  // namespace

nb::object viewed(nb::handle x) {
    const bool is_candidate = !x.is_none() && Py_TYPE(x.ptr()) != &PyArray_Type;
    if (is_candidate && is_tensor(x.ptr()) && !requires_grad(x.ptr()))
        if (nb::object view = view_of(x.ptr(), false)) return view;
    return nb::borrow(x);
}

nb::object flat_view(PyObject* x) { return is_tensor(x) ? view_of(x, true) : nb::object(); }

std::int64_t first_length(PyObject* x) {
    DlTensor tensor;
    const nb::object owner = is_tensor(x) ? exported(x, tensor) : nb::object();
    return owner.is_valid() && tensor.ndim ? tensor.shape[0] : -1;
}

void add_tensors(nb::module_& module) {
    if (PyArray_ImportNumPyAPI() < 0) throw nb::python_error();
    torch_name = nb::str("torch").release().ptr();
    module.def("viewed", &viewed, nb::arg().none());
    module.def("flat_views", &flat_views);
    module.def("give_tensors_huge_pages", &tensor_pages::install);
}

}  // namespace hpcai::cpu
