// hpcai._native: the CPU kernels for Python. Arrays come as addresses (hpcai/ops/native.py checks
// them); the GIL is released.
#include <nanobind/nanobind.h>
#include <nanobind/stl/array.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#define NPY_NO_DEPRECATED_API NPY_1_7_API_VERSION
#include <numpy/ndarraytypes.h>

#include <array>
#include <cstring>
#include <stdexcept>
#include <type_traits>
#include <utility>

#include "../codecs/compress.hpp"
#include "../fold/copy.hpp"
#include "deadline.hpp"
#include "last_words.hpp"
#include "exit_code.hpp"
#include "signature.hpp"
#include "tensors.hpp"
#include "../base/float_mode.hpp"
#include "../fold/fold.hpp"
#include "../layers/fused.hpp"
#include "../codecs/groups.hpp"
#include "hpcai/wire.hpp"
#include "../codecs/integers.hpp"
#include "../layers/layers_table.hpp"
#include "../inference/levels_table.hpp"
#include "../codecs/lossless_table.hpp"
#include "../inference/lowbit_table.hpp"
#include "nests.hpp"
#include "../network/executor.hpp"
#include "../network/python.hpp"
#include "../gpu/replay.hpp"
#include "../node/node.hpp"
#include "../node/python.hpp"
#include "../base/parallel.hpp"
#include "signal_filter.hpp"
#include "../base/simd.hpp"
#include "../base/solo.hpp"
#include "../layers/sparse.hpp"
#include "../codecs/wire.hpp"

namespace nb = nanobind;
using Address = std::uintptr_t;

static void require_kernel(bool known) {
    if (!known) throw std::invalid_argument("hpcai._native: no kernel for these element types");
}

// For kernels whose results must be the same on all ranks.
using SameOnAllRanks = nb::call_guard<nb::gil_scoped_release, hpcai::cpu::DefaultFloatMode>;

// An array of f32 with two dims, which Python has checked.
static hpcai::cpu::Matrix matrix(nb::handle x) {
    PyArrayObject* array = reinterpret_cast<PyArrayObject*>(x.ptr());
    const npy_intp* strides = PyArray_STRIDES(array);
    return {static_cast<const float*>(PyArray_DATA(array)), strides[0] / 4, strides[1] / 4};
}

static void product(nb::handle out, nb::handle a, nb::handle b, nb::handle bias, bool add) {
    PyArrayObject* array = reinterpret_cast<PyArrayObject*>(out.ptr());
    const hpcai::cpu::Matrix left = matrix(a);
    const hpcai::cpu::Matrix right = matrix(b);
    const void* start =
        bias.is_none() ? nullptr : PyArray_DATA(reinterpret_cast<PyArrayObject*>(bias.ptr()));
    const std::size_t n = PyArray_DIM(array, 1);
    const std::size_t k = PyArray_DIM(reinterpret_cast<PyArrayObject*>(a.ptr()), 1);
    nb::gil_scoped_release released;
    hpcai::cpu::parallel_layers().product(static_cast<float*>(PyArray_DATA(array)), n, left, right,
                                          static_cast<const float*>(start), PyArray_DIM(array, 0),
                                          n, k, add);
}

// A kernel's parameter as Python passes it: a pointer is an address.
template <class T>
using Passed = std::conditional_t<std::is_pointer_v<T>, Address, T>;
template <class T>
static T from_python(Passed<T> x) {
    if constexpr (std::is_pointer_v<T>)
        return reinterpret_cast<T>(x);
    else
        return x;
}

// Bind a kernel of a table. `table_for_cpu` returns the table for this processor.
template <class Table, class Result, class... Parameters>
static void add_kernel(nb::module_& m, const char* name, const Table& (*table_for_cpu)(),
                       Result (*Table::*kernel)(Parameters...)) {
    m.def(
        name,
        [table_for_cpu, kernel](Passed<Parameters>... arguments) {
            return (table_for_cpu().*kernel)(from_python<Parameters>(arguments)...);
        },
        nb::call_guard<nb::gil_scoped_release>());
}

// Bind a kernel that runs in the default floating-point mode.
template <class Result, class... Parameters>
static void add_codec(nb::module_& m, const char* name, Result (*kernel)(Parameters...)) {
    m.def(
        name,
        [kernel](Passed<Parameters>... arguments) {
            return kernel(from_python<Parameters>(arguments)...);
        },
        SameOnAllRanks());
}

template <class Kernel>
static void add_layer(nb::module_& m, const char* name, Kernel hpcai::cpu::Layers::* kernel) {
    add_kernel(m, name, &hpcai::cpu::parallel_layers, kernel);
}

// shape: slots and columns. counts: all rows, the rows that a rank takes at a time, and the ranks.
template <class T>
static void run_sparse_steps(const std::array<Address, 4>& tables,
                             const std::array<std::size_t, 2>& shape,
                             const std::array<Address, 4>& samples,
                             const std::array<Address, 5>& work,
                             const std::array<std::int64_t, 3>& counts) {
    const auto integers = [](Address x) { return reinterpret_cast<std::int64_t*>(x); };
    const auto table = [&](int i) { return reinterpret_cast<T*>(tables[i]); };
    const hpcai::cpu::SparseModel<T> model{table(0), table(1), table(2),
                                           table(3), shape[0], shape[1]};
    const hpcai::cpu::SparseSamples rows{from_python<const hpcai::cpu::Cell*>(samples[0]),
                                         integers(samples[1]), integers(samples[2]),
                                         integers(samples[3])};
    const hpcai::cpu::SparseWork steps{integers(work[0]),
                                       integers(work[1]),
                                       from_python<const double*>(work[2]),
                                       from_python<double*>(work[3]),
                                       integers(work[4]),
                                       counts[0],
                                       counts[1],
                                       counts[2]};
    hpcai::cpu::sparse_steps<T>(model, rows, steps);
}

// functions: those of OpenMp, or zeros.
static void use_functions(int threads, const std::array<Address, 5>& functions, Address owner,
                          const std::vector<int>& cpus) {
    using hpcai::cpu::OpenMp;
    const OpenMp openmp{from_python<decltype(OpenMp::parallel)>(functions[0]),
                        from_python<int (*)()>(functions[1]),
                        from_python<int (*)()>(functions[2]),
                        from_python<int (*)()>(functions[3]),
                        from_python<int (*)(int)>(functions[4]),
                        pthread_t(owner)};
    hpcai::cpu::use_team(threads, openmp, cpus);
}

static nb::tuple string_tuple(std::initializer_list<const char*> all) {
    nb::list out;
    for (const char* word : all) out.append(word);
    return nb::tuple(out);
}

// Constants that Python defines too, by name, for tests/ops/test_tables.py; members of enumerations
// are numbered from 0.
static nb::dict tables() {
    using namespace hpcai::cpu;
    nb::dict all, letters;
#define LETTER(NAME, VALUE) letters[#NAME] = std::string(1, VALUE);
    HPCAI_SCALARS(LETTER)
    all["kinds"] = string_tuple({HPCAI_KINDS(HPCAI_NAME)});
    all["statuses"] = string_tuple({HPCAI_STATUSES(HPCAI_NAME)});
    all["dtypes"] = string_tuple({HPCAI_TYPES(HPCAI_NAME)});
    all["folds"] = string_tuple({HPCAI_OPS(HPCAI_NAME)});
    all["key"] = string_tuple({HPCAI_KEY(HPCAI_NAME)});
    all["actions"] = string_tuple({HPCAI_ACTIONS(HPCAI_NAME)});
    all["step"] = string_tuple({HPCAI_STEP(HPCAI_NAME)});
    all["gpu_actions"] = string_tuple({HPCAI_GPU_ACTIONS(HPCAI_NAME)});
    all["gpu_values"] = string_tuple({HPCAI_GPU_VALUES(HPCAI_NAME)});
    all["gpu_arrays"] = nb::make_tuple(gpu::kArrayValues, gpu::kAlignment);
    all["pack_rule"] = string_tuple({HPCAI_PACK_RULE(HPCAI_NAME)});
    all["piece"] = string_tuple({HPCAI_PIECE(HPCAI_NAME)});
    all["schedule"] = nb::make_tuple(kMaxInFlight, kDigestOffset, kOffsetBits);
    all["shape_code"] = nb::make_tuple(kShapeFactor, kShapeBits);
    all["place_bits"] = kPlaceBits;
    all["slot_alignment"] = alignof(Slot);
    all["most_ranks"] = kMaxRanks;
    all["wire_formats"] = string_tuple({HPCAI_WIRE_FORMATS(HPCAI_NAME)});
    all["block"] = hpcai::kTileElements;
    all["smallest_scale"] = double(hpcai::kSmallestScale);
    all["lane_types"] = string_tuple({HPCAI_LANE_TYPES(HPCAI_NAME)});
    all["lanes"] = string_tuple({kSimdVariable, kAskAvx2, kAskBaseline});
    all["scalars"] = letters;
    all["array_rule"] = string_tuple({HPCAI_ARRAY_RULE(HPCAI_NAME)});
    all["scalar_rule"] = string_tuple({HPCAI_SCALAR_RULE(HPCAI_NAME)});
    all["max_cached_shapes"] = kMaxCachedShapes;
    return all;
}

// For a spawned child, which calls this through ctypes before it imports anything of the program.
extern "C" NB_EXPORT void hpcai_filter_signal(int number, int parent, const char* table) {
    hpcai::cpu::signal_filter::install({number}, parent, table);
}

NB_MODULE(_native, m) {
    using namespace hpcai::cpu;
// Python turns the GIL on for this module, unless the user forbids that
#if defined(Py_GIL_DISABLED)
    if (nb::getattr(nb::module_::import_("sys").attr("flags"), "gil", nb::none())
            .equal(nb::int_(0)))
        throw std::runtime_error(
            "the kernels need the GIL; start Python without PYTHON_GIL=0 or -X gil=0");
#endif
    // objects that a program still holds at exit are freed with its process
    nb::set_leak_warnings(false);
    if (!hpcai::cpu::add_checked_operation(m.ptr())) throw nb::python_error();
    m.def("set_last_words", &last_words::set);
    m.def("make_signal_table", &signal_filter::make_table);
    m.def("install_filter", &signal_filter::install);
    m.def("address", [](nb::handle x) {
        void* found = address_of(x.ptr());
        if (PyErr_Occurred()) throw nb::python_error();
        return reinterpret_cast<Address>(found);
    });
    m.def(
        "fold",
        [](int type, int op, Address acc, Address x, std::size_t n) {
            require_kernel(fold(Type(type), Op(op), reinterpret_cast<void*>(acc),
                                reinterpret_cast<const void*>(x), n));
        },
        SameOnAllRanks());
    m.def(
        "cast",
        [](int to, int from, Address out, Address x, std::size_t n) {
            require_kernel(cast(Type(to), Type(from), reinterpret_cast<void*>(out),
                                reinterpret_cast<const void*>(x), n));
        },
        SameOnAllRanks());
    m.def("in_default_float_mode", [](nb::handle function, nb::args arguments, nb::kwargs named) {
        const DefaultFloatMode mode;
        return function(*arguments, **named);
    });
    m.def("use_team", &use_functions, nb::call_guard<nb::gil_scoped_release>());
    m.def("mark_as_background", &mark_as_background);
    m.def("set_solo", [](bool solo) { return std::exchange(is_solo, solo); });
    add_node(m);
    add_executor(m);
    gpu::add_replay(m);
    add_fused(m);
    add_nests(m);
    add_tensors(m);
    add_process_group(m);
    m.def("lanes", &simd_name);
    m.def("tables", &tables);
    add_codec(m, "encode_wire", &encode_wire);
    add_codec(m, "decode_wire", &decode_wire);
    add_codec(m, "decode_weighted", &decode_weighted);
    add_codec(m, "copy", &copy);
    add_codec(m, "absmax", &absmax);
    add_codec(m, "group_scales", &group_scales);
    add_codec(m, "encode_groups", &encode_groups);
    add_codec(m, "decode_groups", &decode_groups);
    add_kernel(m, "encode_lossless", &lossless, &Lossless::encode);
    add_kernel(m, "decode_lossless", &lossless, &Lossless::decode);
    add_codec(m, "select_above", &select_above);
    add_codec(m, "block_tops", &block_tops);
    add_codec(m, "encode_lanes", &encode_lanes);
    add_codec(m, "decode_lanes", &decode_lanes);
    add_codec(m, "add_fixed", &add_fixed);
    add_codec(m, "from_fixed", &from_fixed);
    add_codec(m, "scatter", &scatter);
    m.def("product", &product, nb::arg(), nb::arg(), nb::arg(), nb::arg().none(), nb::arg());
    add_layer(m, "attention", &Layers::attention);
    add_layer(m, "attention_backward", &Layers::attention_backward);
    add_layer(m, "bias_gelu", &Layers::bias_gelu);
    add_layer(m, "multiply_and_sum", &Layers::multiply_and_sum);
    add_layer(m, "column_sums", &Layers::column_sums);
    add_layer(m, "row_max", &Layers::row_max);
    add_layer(m, "row_exponentials", &Layers::row_exponentials);
    add_layer(m, "layer_norm", &Layers::layer_norm);
    add_layer(m, "layer_norm_backward", &Layers::layer_norm_backward);
    add_layer(m, "layer_norm_gradients", &Layers::layer_norm_gradients);
    add_layer(m, "sum_of_squares", &Layers::sum_of_squares);
    add_layer(m, "pack", &Layers::pack);
    add_layer(m, "packed_product", &Layers::packed_product);
    add_layer(m, "paged_attention", &Layers::paged_attention);
    add_layer(m, "pruned_product", &Layers::pruned_product);
    nb::class_<ConvolutionShape>(m, "ConvolutionShape")
        .def(nb::init<Offset, Offset, Offset, Offset, Offset, Offset, Offset, Offset, Offset>());
    add_layer(m, "conv2d", &Layers::conv2d);
    add_layer(m, "conv2d_gradients", &Layers::conv2d_gradients);
    add_layer(m, "conv2d_backward", &Layers::conv2d_backward);
    add_layer(m, "group_norm", &Layers::group_norm);
    add_layer(m, "group_norm_gradients", &Layers::group_norm_gradients);
    add_layer(m, "group_norm_backward", &Layers::group_norm_backward);
    add_layer(m, "max_pool", &Layers::max_pool);
    add_layer(m, "max_pool_backward", &Layers::max_pool_backward);
    add_layer(m, "relu", &Layers::relu);
    add_layer(m, "gate", &Layers::gate);
    add_layer(m, "grouped_attention", &Layers::grouped_attention);
    add_kernel(m, "pack_levels", &levels, &Levels::pack);
    add_kernel(m, "level_product", &levels, &Levels::product);
    add_kernel(m, "int4_product", &levels, &Levels::int4_product);
    add_kernel(m, "pack_lowbit", &lowbit, &LowBit::pack);
    add_kernel(m, "lowbit_product", &lowbit, &LowBit::product);
    m.def("levels_name", &levels_name);
    m.def(
        "sparse_steps",
        [](int itemsize, const std::array<Address, 4>& tables,
           const std::array<std::size_t, 2>& shape, const std::array<Address, 4>& samples,
           const std::array<Address, 5>& work, const std::array<std::int64_t, 3>& counts) {
            const auto run = itemsize == 4 ? run_sparse_steps<float> : run_sparse_steps<double>;
            run(tables, shape, samples, work, counts);
        },
        nb::call_guard<nb::gil_scoped_release>());
    m.def(
        "put_first",
        [](Address cells, Address heads, Address starts, Address kept, std::size_t rows,
           std::size_t places) {
            put_first(reinterpret_cast<Cell*>(cells), reinterpret_cast<std::int64_t*>(heads),
                      reinterpret_cast<const std::int64_t*>(starts),
                      reinterpret_cast<const std::int64_t*>(kept), rows, places);
        },
        nb::call_guard<nb::gil_scoped_release>());
    m.def(
        "read_samples",
        [](Address text, std::size_t bytes, Address labels, Address lengths, Address cells) {
            return read_samples(
                reinterpret_cast<const char*>(text), bytes, reinterpret_cast<double*>(labels),
                reinterpret_cast<std::int64_t*>(lengths), reinterpret_cast<Cell*>(cells));
        },
        nb::call_guard<nb::gil_scoped_release>());
    m.def("replace_failure_code", &replace_failure_code);
    nb::class_<Deadline>(m, "Deadline")
        .def(nb::init<double, int, std::string, int>())
        .def("call_off", &Deadline::call_off);
    m.def(
        "fold_ranks",
        [](int type, int op, std::vector<Address> outs, std::vector<Address> xs, long divisor,
           std::size_t from, std::size_t to) {
            require_kernel(fold_ranks(Type(type), Op(op),
                                      reinterpret_cast<void* const*>(outs.data()), int(outs.size()),
                                      reinterpret_cast<const void* const*>(xs.data()),
                                      int(xs.size()), divisor, from, to));
        },
        SameOnAllRanks());
    m.def(
        "divide",
        [](int type, Address x, long divisor, std::size_t n) {
            require_kernel(divide(Type(type), reinterpret_cast<void*>(x), divisor, n));
        },
        SameOnAllRanks());
}
