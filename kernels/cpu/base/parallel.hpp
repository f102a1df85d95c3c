// The one way to run a kernel on a rank's cores. Its *team* of threads is that of OpenMP if the
// program has started one, since its idle threads spin on the same cores. Else it is pool.hpp.
#pragma once
#include <pthread.h>

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <utility>
#include <vector>

namespace hpcai::cpu {

// A runtime that hpcai/ops/threads.py has found in the process. Linking with one would bind the main
// thread under OMP_PROC_BIND, and might give PyTorch an older runtime than its own.
struct OpenMp {
    void (*parallel)(void (*task)(void*), void* argument, unsigned threads,
                     unsigned flags) = nullptr;
    int (*get_thread_num)() = nullptr;
    int (*get_num_threads)() = nullptr;
    // Without these two, the team counts as started and as large enough.
    int (*get_max_threads)() = nullptr;
    int (*pause_resource_all)(int kind) = nullptr;
    // Only this thread may use it. Another would get a second team, which slows down the first.
    pthread_t owner{};
};

constexpr int kMaxThreads = 256;

// Kernels take up to so many threads from now on. A forked child has one.
// cpus: the processors of our own threads; if empty, those of the thread that starts them.
void use_team(int threads, const OpenMp& openmp = {}, const std::vector<int>& cpus = {});
inline std::atomic<int> thread_count{1};

// thread_count, but 1 within a part of a kernel.
int available_threads();

// While the program computes, a thread that runs its collectives in the background leaves it the
// team.
inline std::atomic<bool> is_computing{false};
void set_computing(bool computing);
void mark_as_background();

void run_parts(int parts, void (*call)(const void* body, int part), const void* body);

// Call body(part) for each part, in the caller's floating-point mode. If the team is taken, as
// within another body, the caller runs all parts itself. Rethrows a body's exception.
template <class Body>
void run_parts(int parts, const Body& body) {
    if (parts == 1) return body(0);
    run_parts(
        parts, [](const void* at, int part) { (*static_cast<const Body*>(at))(part); }, &body);
}

// Work is measured in the bytes of an array that take as long to pass through a core.
constexpr std::size_t kShortestParallel = 128 << 10;
constexpr std::size_t kShortestPart = 32 << 10;

// Long work has so many parts for each thread, so that a fast core can help a slow one.
constexpr std::size_t kPartsPerThread = 8;
constexpr int kMaxParts = kMaxThreads * kPartsPerThread;

// Into how many parts to cut `count` items. setup_bytes: the work that each part repeats.
inline int parts_for(std::size_t count, std::size_t item_bytes, std::size_t setup_bytes = 0) {
    const std::size_t bytes = count * item_bytes;
    const std::size_t threads = thread_count.load(std::memory_order_relaxed);
    if (bytes < kShortestParallel || threads == 1) return 1;
    const std::size_t worthwhile = bytes / (2 * kShortestPart + 50 * setup_bytes);
    const std::size_t each = std::clamp<std::size_t>(worthwhile / threads, 1, kPartsPerThread);
    return int(std::min({threads * each, count, bytes / kShortestPart}));
}

// The first item of a part, and its end. Cuts lie at multiples of `block`.
inline std::pair<std::size_t, std::size_t> cut(std::size_t count, std::size_t block, int parts,
                                               int part) {
    if (parts == 1) return {0, count};
    const std::size_t blocks = (count + block - 1) / block;
    return {std::min(count, blocks * part / parts * block),
            std::min(count, blocks * (part + 1) / parts * block)};
}

// Call body(first, count) for ranges that cover `count` items. Ranges begin at multiples of 1 KiB,
// which for f32 is a codec's block.
template <class Body>
inline void parallel_for(std::size_t count, std::size_t item_bytes, std::size_t setup_bytes,
                         const Body& body) {
    const int parts = parts_for(count, item_bytes, setup_bytes);
    if (parts == 1) return body(std::size_t(0), count);
    const std::size_t block = std::max<std::size_t>(1, 1024 / item_bytes);
    run_parts(parts, [&](int part) {
        const auto [first, end] = cut(count, block, parts, part);
        body(first, end - first);
    });
}

// The copy lets a short call keep what its body captures in registers.
template <class Body>
__attribute__((always_inline)) inline void parallel_for(std::size_t count, std::size_t item_bytes,
                                                        const Body& body) {
    if (count * item_bytes < kShortestParallel) return body(std::size_t(0), count);
    parallel_for(count, item_bytes, 0, Body(body));
}

template <class Body>
__attribute__((noinline)) void share_sum(std::size_t count, std::size_t item_bytes,
                                         std::size_t work_bytes, const Body& body) {
    const int parts = parts_for(count, work_bytes);
    run_parts(parts, [&](int part) {
        const auto [first, end] = cut(count, 1024 / item_bytes, parts, part);
        body(first, end - first);
    });
}

// As parallel_for, for a sum of so many arrays, whose work grows with their number.
template <class Body>
__attribute__((always_inline)) inline void parallel_sum(std::size_t count, std::size_t item_bytes,
                                                        int arrays, const Body& body) {
    const std::size_t work_bytes = item_bytes * (unsigned(arrays + 1) / 2);
    if (count * work_bytes < kShortestParallel) return body(std::size_t(0), count);
    share_sum(count, item_bytes, work_bytes, Body(body));
}

// x + offset, for an array that may be null.
template <class T>
T* advanced(T* x, std::size_t offset) {
    return x ? x + offset : nullptr;
}

}  // namespace hpcai::cpu
