cmake_minimum_required(VERSION 3.19...3.31)
# Before project(), which would cache /usr/local.
set(CMAKE_INSTALL_PREFIX "${CMAKE_CURRENT_SOURCE_DIR}" CACHE PATH "The directory that holds the package hpcai")
project(hpcai LANGUAGES CXX)

if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 9)
    message(FATAL_ERROR "expected GCC 9 or later, got ${CMAKE_CXX_COMPILER_VERSION}")
endif()
set(CMAKE_CXX_STANDARD 17)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_VISIBILITY_PRESET hidden)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CPU kernels/cpu)
option(HPCAI_SANITIZE "AddressSanitizer and UBSan in the module, for make asan" OFF)
option(HPCAI_HARNESS "Build the tests' program for the node's collectives instead of the module, for make tsan" OFF)
option(HPCAI_CUDA "Also compile the CUDA kernels if there is nvcc; pip's build never does" ON)

# Files for newer processors come last: of inline functions that several files have, the linker keeps the first.
set(COLLECTIVES fold/copy.cpp fold/fold.cpp base/simd.cpp node/attach.cpp node/barrier.cpp node/chain.cpp node/heap.cpp node/node.cpp
                node/ring.cpp node/work.cpp base/parallel.cpp)
set(OTHERS network/executor.cpp network/python.cpp network/tcp_link.cpp gpu/replay.cpp
           codecs/compress.cpp codecs/groups.cpp codecs/integers.cpp codecs/lossless.cpp codecs/wire.cpp
           layers/fused.cpp layers/layers.cpp layers/layers_parallel.cpp layers/sparse.cpp layers/svmlight.cpp
           inference/levels.cpp inference/lowbit.cpp python/signature.cpp)
list(TRANSFORM COLLECTIVES PREPEND ${CPU}/)
list(TRANSFORM OTHERS PREPEND ${CPU}/)
if(HPCAI_HARNESS)
    set(BUILT harness)
    add_executable(harness kernels/models/harness.cpp ${COLLECTIVES})
else()
    set(BUILT _native)
    if(NOT CMAKE_BUILD_TYPE)
        set(CMAKE_BUILD_TYPE Release)  # as under pip
    endif()
    # pip keeps its build requirements in a temporary environment, so an installed hpcai does not bring nanobind.
    find_package(Python 3.11 REQUIRED COMPONENTS Interpreter)
    execute_process(COMMAND "${Python_EXECUTABLE}" -c "import nanobind, numpy" RESULT_VARIABLE import_failed)
    if(import_failed)
        message(FATAL_ERROR "The kernels need nanobind and numpy. Type this, then run cmake again:\n"
                            "  ${Python_EXECUTABLE} -m pip install 'nanobind>=2.4' 'numpy>=2'\n"
                            "To build for another Python, pass -DPython_EXECUTABLE=PATH.")
    endif()
    find_package(Python 3.11 REQUIRED COMPONENTS Interpreter Development.Module NumPy)
    execute_process(COMMAND "${Python_EXECUTABLE}" -m nanobind --cmake_dir
                    OUTPUT_STRIP_TRAILING_WHITESPACE OUTPUT_VARIABLE nanobind_ROOT COMMAND_ERROR_IS_FATAL ANY)
    find_package(nanobind CONFIG REQUIRED)
    nanobind_add_module(_native NB_STATIC NOMINSIZE ${CPU}/python/module.cpp ${CPU}/python/tensors.cpp ${CPU}/python/process_group.cpp
                        ${CPU}/node/python.cpp ${COLLECTIVES} ${OTHERS})
    target_include_directories(_native SYSTEM PRIVATE ${Python_NumPy_INCLUDE_DIRS})
    target_link_libraries(_native PRIVATE ${CMAKE_DL_LIBS})
    # numpy loads the system's C++ library first, which is too old for a newer compiler from a module or from conda.
    include(CheckLinkerFlag)
    check_linker_flag(CXX -static-libstdc++ HAS_STATIC_LIBSTDCXX)
    if(HAS_STATIC_LIBSTDCXX AND NOT HPCAI_SANITIZE)
        target_link_options(_native PRIVATE -static-libstdc++ LINKER:--exclude-libs,ALL)
    endif()
    install(TARGETS _native LIBRARY DESTINATION hpcai)
endif()
target_include_directories(${BUILT} PRIVATE kernels/include)
target_link_options(${BUILT} PRIVATE -pthread)
# No contraction to fused multiply-add: every machine computes the same bits. No errno, no traps: loops vectorise.
target_compile_options(${BUILT} PRIVATE -O3 -Wall -Wextra -fno-fast-math -ffp-contract=off -fno-math-errno -fno-trapping-math)
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
    # Else GCC joins the loops over two ranks' arrays, and vectorizes neither.
    set_source_files_properties(${CPU}/fold/fold.cpp PROPERTIES COMPILE_OPTIONS -fno-loop-unroll-and-jam)
endif()
# The layers' kernels stand beside BLAS, whose products vary with the machine anyway: theirs may be fused too.
set_source_files_properties(${CPU}/layers/layers.cpp ${CPU}/layers/layers_avx2.cpp ${CPU}/layers/layers_avx512.cpp
                            PROPERTIES COMPILE_OPTIONS "-ffp-contract=fast;-Wno-psabi")
set_source_files_properties(${CPU}/inference/lowbit.cpp ${CPU}/inference/lowbit_avx2.cpp PROPERTIES COMPILE_OPTIONS -Wno-psabi)

# Add a file that is compiled for these extensions of the instruction set.
function(add_simd_source file)
    list(TRANSFORM ARGN PREPEND -m)
    target_sources(${BUILT} PRIVATE ${CPU}/${file})
    set_property(SOURCE ${CPU}/${file} APPEND PROPERTY COMPILE_OPTIONS ${ARGN})
endfunction()

if(CMAKE_SYSTEM_PROCESSOR STREQUAL "x86_64")
    # simd.cpp asks the processor for each of these.
    set(AVX2 avx2 fma f16c bmi bmi2 popcnt)
    set(AVX512 ${AVX2} avx512f avx512bw avx512cd avx512dq avx512vl)
    foreach(name AVX2 AVX512)
        list(JOIN ${name} "," extensions)
        target_compile_definitions(${BUILT} PRIVATE HPCAI_${name}="${extensions}")
    endforeach()
    set_source_files_properties(${CPU}/codecs/wire.cpp PROPERTIES COMPILE_OPTIONS -mprfchw)  # older processors ignore that prefetch
    add_simd_source(fold/fold_avx2.cpp ${AVX2})
    if(NOT HPCAI_HARNESS)
        add_simd_source(layers/layers_avx2.cpp ${AVX2})
        add_simd_source(inference/levels_avx2.cpp ${AVX2})
        add_simd_source(codecs/lossless_avx2.cpp ${AVX2})
        add_simd_source(inference/lowbit_avx2.cpp ${AVX2})
        add_simd_source(layers/layers_avx512.cpp ${AVX512})
        add_simd_source(inference/levels_vnni.cpp ${AVX512} avx512vnni)
        add_simd_source(inference/lowbit_vnni.cpp ${AVX512} avx512vnni)
    endif()
    add_simd_source(fold/fold_avx512.cpp ${AVX512} prefer-vector-width=512)
    if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
        # GCC writes `rep movsq` for copies that it knows to be short, which takes up to twice as long as glibc's memcpy.
        # Before version 11 it also splits loads and stores of 256 bits.
        target_compile_options(${BUILT} PRIVATE -mmemcpy-strategy=libcall:-1:noalign -mno-avx256-split-unaligned-load
                               -mno-avx256-split-unaligned-store)
    endif()
endif()

if(HPCAI_SANITIZE)
    set(CHECKS -fsanitize=address,undefined -fno-sanitize-recover=undefined -fno-omit-frame-pointer -g)
    target_compile_options(${BUILT} PRIVATE ${CHECKS} -O1)
    target_link_options(${BUILT} PRIVATE ${CHECKS})
    # tensor_pages.hpp calls PyTorch's allocator through a declaration of its own.
    set_source_files_properties(${CPU}/python/tensors.cpp PROPERTIES COMPILE_OPTIONS -fno-sanitize=vptr)
endif()

# Nothing links these objects: cupy compiles the kernels at run time, and this build only shows their errors without a GPU.
# So an installation (SKBUILD) must not depend on nvcc, and the builds that test the CPU's code do not wait for it.
if(HPCAI_CUDA AND NOT (SKBUILD OR HPCAI_HARNESS OR HPCAI_SANITIZE OR CMAKE_CROSSCOMPILING))
    include(CheckLanguage)
    check_language(CUDA)
    if(CMAKE_CUDA_COMPILER)
        if(NOT CMAKE_CUDA_ARCHITECTURES AND NOT DEFINED ENV{CUDAARCHS})
            set(CMAKE_CUDA_ARCHITECTURES 80)  # CUDA 12's default is 52, and the kernels are written for 70 or later
        endif()
        set(CMAKE_CUDA_STANDARD 17)
        enable_language(CUDA)
        file(GLOB CUDA_SOURCES CONFIGURE_DEPENDS kernels/cuda/*.cu)
        add_library(cuda_kernels OBJECT ${CUDA_SOURCES})
        target_include_directories(cuda_kernels PRIVATE kernels/include)
        # As at run time, in hpcai/ops/gpu/compiled.py.
        set_source_files_properties(${CUDA_SOURCES} PROPERTIES COMPILE_OPTIONS --fmad=false)
        set_source_files_properties(kernels/cuda/attention.cu PROPERTIES COMPILE_OPTIONS --fmad=true)
    else()
        message(STATUS "No working nvcc: the CUDA kernels are not compiled. To name one, pass -DCMAKE_CUDA_COMPILER=PATH.")
    endif()
endif()
