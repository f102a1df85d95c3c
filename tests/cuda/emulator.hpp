// A GPU on one CPU thread, for tests. The host's compiler reads this file before the text of a kernel: CUDA's words become plain C++.
// Blocks run one after the other in a random order. The threads of a block are fibers; one runs until it waits for others, then any
// other one goes on, so what a missing barrier leaves to chance changes with the seed. In each block one thread or one warp is slow: it
// goes on when nearly all others wait, so others overtake it as far as barriers let them. Shared memory is garbage when a block begins.
//
// A launch ends with a message instead of a result where a GPU would hang or read anything: threads that wait for one that has ended,
// a lane outside its own mask, a lane that reads one outside the mask, a load or store at an address that is no multiple of its size,
// or at one that is not mapped, such as a guard page beside an array.
#pragma once
#include <csetjmp>
#include <cstdarg>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <type_traits>
#include <utility>

#include <link.h>
#include <pthread.h>
#include <signal.h>
#include <sys/mman.h>
#include <ucontext.h>

#define __global__ __attribute__((emulated_kernel))
#define __device__
#define __host__
#define __forceinline__ inline __attribute__((always_inline))
#define __launch_bounds__(...)
#define __shared__ thread_local  // which is static within a function, and may be declared extern

struct uint3 { unsigned x, y, z; };
static uint3 threadIdx, blockIdx, blockDim, gridDim;

namespace emulated {

constexpr unsigned kLanes = 32, kMaxThreads = 1024, kEvery = 0xffffffffu;
constexpr std::size_t kStackBytes = 256 << 10;

struct Warp;
using Combine = std::uint64_t (*)(const Warp&, unsigned lane);

struct Fiber {
    jmp_buf at;
    ucontext_t start;
    bool begun, ended;
    uint3 place;
    unsigned number;
    const char* waits;  // the call in which it waits
    unsigned mask;
    std::uint64_t value, result;
    unsigned source;
};

struct Warp {
    Fiber* first;
    unsigned lanes, arrived;
    std::uint64_t value(unsigned lane) const { return first[lane].value; }
};

static jmp_buf scheduler, failed;
static char message[400];
static Fiber* fibers;  // room for kMaxThreads, of which `made` have a stack
static unsigned made;
static Warp warps[kMaxThreads / kLanes];
static Fiber* ready[kMaxThreads];
static unsigned ready_count;
static Fiber* now;
static unsigned at_barrier, ended, threads;
static unsigned slow, slow_threads;  // thread i is slow if i / slow_threads == slow
static std::uint64_t dice;
static void (*kernel)(void**);
static void** arguments;

static std::uint64_t drawn() {
    dice ^= dice << 13, dice ^= dice >> 7, dice ^= dice << 17;
    return dice >> 11;
}

[[noreturn]] static void fail(const char* format, ...) {
    std::va_list more;
    va_start(more, format);
    const int used = std::snprintf(message, sizeof message, "block %u, thread %u: ", blockIdx.x, now ? now->number : threadIdx.x);
    std::vsnprintf(message + used, sizeof message - std::size_t(used), format, more);
    va_end(more);
    _longjmp(failed, 1);
}

static void pause() {
    if (!_setjmp(now->at)) _longjmp(scheduler, 1);
}

static void make_ready(Fiber& one) {
    one.waits = nullptr;
    ready[ready_count++] = &one;
}

// Let any thread go on, this one too.
static void yield() {
    if (!now) return;  // a launch without fibers
    make_ready(*now);
    pause();
}

static void live() {
    for (;;) {
        kernel(arguments);
        now->ended = true;
        ++ended;
        pause();
    }
}

static void block_barrier(const char* call) {
    now->waits = call;
    if (++at_barrier == threads) {
        at_barrier = 0;
        for (unsigned i = 0; i < threads; ++i) make_ready(fibers[i]);
    }
    pause();
}

// All lanes of the mask bring a value, and each gets what `combine` makes of them.
static std::uint64_t meet(const char* call, unsigned mask, std::uint64_t value, unsigned source, Combine combine) {
    Warp& warp = warps[now->number / kLanes];
    const unsigned lane = now->number % kLanes;
    if (!(mask >> lane & 1)) fail("%s with mask %08x, in which lane %u is not", call, mask, lane);
    if (warp.lanes < kLanes && mask >> warp.lanes && mask != kEvery) fail("%s with mask %08x in a warp of %u", call, mask, warp.lanes);
    if (warp.lanes < kLanes) mask &= (1u << warp.lanes) - 1;
    now->waits = call, now->mask = mask, now->value = value, now->source = source;
    warp.arrived |= 1u << lane;
    if ((warp.arrived & mask) == mask) {
        for (unsigned other = 0; other < warp.lanes; ++other) {
            const Fiber& one = warp.first[other];
            if (mask >> other & 1 && (one.mask != mask || std::strcmp(one.waits, call)))
                fail("%s with mask %08x, while lane %u is in %s with mask %08x", call, mask, other, one.waits, one.mask);
        }
        for (unsigned other = 0; other < warp.lanes; ++other)
            if (mask >> other & 1) warp.first[other].result = combine(warp, other);
        for (unsigned other = 0; other < warp.lanes; ++other)
            if (mask >> other & 1) make_ready(warp.first[other]);
        warp.arrived &= ~mask;
    }
    pause();
    return now->result;
}

static std::uint64_t picked(const Warp& warp, unsigned lane) {
    const Fiber& one = warp.first[lane];
    if (one.source >= kLanes) return one.value;  // beyond the warp's end a lane keeps its own
    if (!(one.mask >> one.source & 1)) fail("%s: lane %u reads lane %u, which is not in mask %08x", one.waits, lane, one.source, one.mask);
    return warp.value(one.source);
}

template <class Fold>
static std::uint64_t folded(const Warp& warp, unsigned lane, Fold fold) {
    std::uint64_t result = 0;
    bool first = true;
    for (unsigned other = 0; other < warp.lanes; ++other)
        if (warp.first[lane].mask >> other & 1) result = first ? warp.value(other) : fold(result, warp.value(other)), first = false;
    return result;
}

template <class T>
static T exchanged(const char* call, unsigned mask, T value, unsigned source) {
    static_assert(sizeof(T) == 4 || sizeof(T) == 8, "shuffles move 4 or 8 bytes");
    std::uint64_t bits = 0;
    std::memcpy(&bits, &value, sizeof value);
    bits = meet(call, mask, bits, source, picked);
    std::memcpy(&value, &bits, sizeof value);
    return value;
}

// Shared memory is this library's thread-local memory.
static int spoil(dl_phdr_info* about, std::size_t, void* inside) {
    bool mine = false;
    const ElfW(Phdr)* local = nullptr;
    for (int i = 0; i < about->dlpi_phnum; ++i) {
        const ElfW(Phdr)& part = about->dlpi_phdr[i];
        const auto begin = about->dlpi_addr + part.p_vaddr;
        if (part.p_type == PT_LOAD) mine = mine || (begin <= ElfW(Addr)(inside) && ElfW(Addr)(inside) < begin + part.p_memsz);
        if (part.p_type == PT_TLS) local = &part;
    }
    if (mine && local && about->dlpi_tls_data) std::memset(about->dlpi_tls_data, 0xff, local->p_memsz);
    return mine;
}
static thread_local char touched;  // makes the loader provide this thread's memory

static void prepare(unsigned count) {
    if (!fibers) fibers = static_cast<Fiber*>(std::calloc(kMaxThreads, sizeof(Fiber)));
    for (; made < count; ++made) {
        Fiber& one = fibers[made];
        void* stack = one.start.uc_stack.ss_sp;  // of a launch that failed
        if (!stack) stack = mmap(nullptr, kStackBytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
        getcontext(&one.start);
        one.start.uc_stack.ss_sp = stack;
        one.start.uc_stack.ss_size = kStackBytes;
        one.start.uc_link = nullptr;
        makecontext(&one.start, live, 0);
        one.begun = false;
    }
    threads = count;
}

static uint3 place_in(uint3 size, unsigned number) { return {number % size.x, number / size.x % size.y, number / size.x / size.y}; }

static void resume(Fiber* one) {
    now = one;
    threadIdx = one->place;
    if (_setjmp(scheduler)) return;
    if (one->begun) _longjmp(one->at, 1);
    one->begun = true;
    setcontext(&one->start);
}

static void run_block() {
    touched = 0;
    dl_iterate_phdr(spoil, reinterpret_cast<void*>(&run_block));
    at_barrier = ended = ready_count = 0;
    for (unsigned i = 0; i < threads; ++i) {
        Fiber& one = fibers[i];
        one.ended = false, one.number = i, one.place = place_in(blockDim, i);
        if (i % kLanes == 0) warps[i / kLanes] = {&one, threads - i < kLanes ? threads - i : kLanes, 0};
        make_ready(one);
    }
    slow_threads = drawn() % 2 ? kLanes : 1;
    slow = unsigned(drawn() % ((threads + slow_threads - 1) / slow_threads));
    while (ready_count) {
        std::size_t chosen = drawn() % ready_count;
        for (int i = 0; i < 32 && ready[chosen]->number / slow_threads == slow; ++i) chosen = drawn() % ready_count;
        Fiber* next = ready[chosen];
        ready[chosen] = ready[--ready_count];
        resume(next);
    }
    for (unsigned i = 0; i < threads; ++i)
        if (now = &fibers[i]; now->waits) fail("waits in %s for ever; %u of %u threads have ended", now->waits, ended, threads);
}

static void run_blocks_on_fibers() {
    prepare(blockDim.x * blockDim.y * blockDim.z);
    const std::size_t blocks = std::size_t(gridDim.x) * gridDim.y * gridDim.z;
    static unsigned* order;  // a launch that fails frees nothing
    order = static_cast<unsigned*>(std::realloc(order, blocks * sizeof *order));
    for (std::size_t i = 0; i < blocks; ++i) {
        const std::size_t other = drawn() % (i + 1);
        order[i] = order[other], order[other] = unsigned(i);
    }
    for (std::size_t i = 0; i < blocks; ++i) {
        blockIdx = place_in(gridDim, order[i]);
        run_block();
    }
}

static void run_blocks_in_order() {
    for (unsigned block = 0; block < gridDim.x * gridDim.y * gridDim.z; ++block) {
        blockIdx = place_in(gridDim, block);
        for (unsigned thread = 0; thread < blockDim.x * blockDim.y * blockDim.z; ++thread) {
            threadIdx = place_in(blockDim, thread);
            kernel(arguments);
        }
    }
}

// The kind of a parameter: pointer, struct, float, bool, signed or unsigned integer.
template <class T>
constexpr char letter = std::is_pointer_v<T>          ? 'P'
                        : std::is_class_v<T>          ? 'V'
                        : std::is_floating_point_v<T> ? 'f'
                        : std::is_same_v<T, bool>     ? 'b'
                        : std::is_signed_v<T>         ? 'i'
                                                      : 'u';

// emulator.py has the same three structs.
struct Row {
    const char *name, *kinds;
    const unsigned* sizes;
    void (*run)(void**);
};

// Memory that is closed to the host. It is opened when the kernel first touches it, and closed again afterwards.
struct Span {
    char* begin;
    std::size_t bytes;
    bool is_open;
};

struct Launch {
    const Row* row;
    uint3 grid, block;
    void** arguments;
    std::uint64_t seed;
    Span* spans;
    std::size_t span_count;
};

template <auto>
struct Entry;
template <class... T, void (*entry)(T...)>
struct Entry<entry> {
    static constexpr char kinds[] = {letter<T>..., 0};
    static constexpr unsigned sizes[] = {sizeof(T)..., 0};
    template <std::size_t... i>
    static void call(void** given, std::index_sequence<i...>) { entry(*static_cast<T*>(given[i])...); }
    static void run(void** given) { call(given, std::index_sequence_for<T...>()); }
    static constexpr Row row(const char* name) { return {name, kinds, sizes, run}; }
};

static const Launch* running;
static pthread_t running_thread;
static struct sigaction outer_handler;

static void on_fault(int, siginfo_t* about, void*) {
    if (!pthread_equal(pthread_self(), running_thread)) {
        sigaction(SIGSEGV, &outer_handler, nullptr);  // the host's own fault, which now happens again
        return;
    }
    const char* at = static_cast<char*>(about->si_addr);
    for (Span* span = running->spans; span < running->spans + running->span_count; ++span) {
        if (span->begin <= at && at < span->begin + span->bytes && !span->is_open) {
            mprotect(span->begin, span->bytes, PROT_READ | PROT_WRITE);
            span->is_open = true;
            return;
        }
    }
    fail("uses memory at %p, which is outside of its arrays", at);
}

// Returns null, or why the launch failed. One launch runs at a time in a process; emulator.py sees to that.
static const char* run_launch(const Launch& launch, void (*run_blocks)()) {
    running = &launch, running_thread = pthread_self();
    gridDim = launch.grid, blockDim = launch.block;
    kernel = launch.row->run, arguments = launch.arguments;
    dice = launch.seed * 0x9e3779b97f4a7c15u + 0x2545f4914f6cdd1du, now = nullptr;
    message[0] = 0;

    struct sigaction handler = {};
    handler.sa_sigaction = on_fault;
    handler.sa_flags = SA_SIGINFO | SA_NODEFER;  // `fail` jumps out of it
    sigaction(SIGSEGV, &handler, &outer_handler);
    if (_setjmp(failed)) made = 0;  // what the fibers were doing is never finished
    else run_blocks();
    sigaction(SIGSEGV, &outer_handler, nullptr);

    for (Span* span = running->spans; span < running->spans + running->span_count; ++span) {
        if (span->is_open) mprotect(span->begin, span->bytes, PROT_NONE);
        span->is_open = false;
    }
    return message[0] ? message : nullptr;
}

static inline const char* launch_on_fibers(const Launch& launch) { return run_launch(launch, run_blocks_on_fibers); }

// For kernels in which no thread waits for another. It is faster, and shows no race.
static inline const char* launch_in_order(const Launch& launch) { return run_launch(launch, run_blocks_in_order); }

}  // namespace emulated

// The compiler calls this (-fsanitize=alignment). A GPU loads and stores 16 bytes at multiples of 16 alone.
extern "C" void __ubsan_handle_type_mismatch_v1_abort(void* about, void* at) {
    const unsigned aligned = 1u << static_cast<const unsigned char*>(about)[24];  // behind the place in the text and the type
    emulated::fail("uses memory at %p, which is no multiple of %u", at, aligned);
}

// CUDA's functions.
static inline void __syncthreads() { emulated::block_barrier("__syncthreads"); }
static inline void __syncwarp(unsigned mask = emulated::kEvery) {
    emulated::meet("__syncwarp", mask, 0, 0, [](const emulated::Warp&, unsigned) { return std::uint64_t(0); });
}
template <class T>
T __shfl_sync(unsigned mask, T value, int lane) { return emulated::exchanged("__shfl_sync", mask, value, unsigned(lane) % 32); }
template <class T>
T __shfl_xor_sync(unsigned mask, T value, int other) {
    return emulated::exchanged("__shfl_xor_sync", mask, value, (emulated::now->number % 32) ^ unsigned(other));
}
template <class T>
T __shfl_down_sync(unsigned mask, T value, unsigned by) {
    return emulated::exchanged("__shfl_down_sync", mask, value, emulated::now->number % 32 + by);
}
template <class T>
T __shfl_up_sync(unsigned mask, T value, unsigned by) {
    return emulated::exchanged("__shfl_up_sync", mask, value, emulated::now->number % 32 - by);
}
static inline unsigned __ballot_sync(unsigned mask, int yes) {
    return unsigned(emulated::meet("__ballot_sync", mask, yes != 0, 0, [](const emulated::Warp& warp, unsigned lane) {
        std::uint64_t bits = 0;
        for (unsigned other = 0; other < warp.lanes; ++other) bits |= (warp.first[lane].mask >> other & warp.value(other)) << other;
        return bits;
    }));
}
static inline int __any_sync(unsigned mask, int yes) { return __ballot_sync(mask, yes) != 0; }
static inline unsigned __reduce_max_sync(unsigned mask, unsigned value) {
    return unsigned(emulated::meet("__reduce_max_sync", mask, value, 0, [](const emulated::Warp& warp, unsigned lane) {
        return emulated::folded(warp, lane, [](std::uint64_t a, std::uint64_t b) { return a > b ? a : b; });
    }));
}
static inline unsigned __reduce_add_sync(unsigned mask, unsigned value) {
    return unsigned(emulated::meet("__reduce_add_sync", mask, value, 0, [](const emulated::Warp& warp, unsigned lane) {
        return emulated::folded(warp, lane, [](std::uint64_t a, std::uint64_t b) { return a + b; });
    }));
}
static inline int __popc(unsigned x) { return __builtin_popcount(x); }
static inline int __clz(int x) { return x ? __builtin_clz(unsigned(x)) : 32; }
static inline int __ffs(int x) { return __builtin_ffs(x); }
static inline void __threadfence() {}

// Before an atomic operation any other thread may come first.
template <class T, class Fold>
T emulated_atomic(T* place, Fold fold) {
    if (emulated::drawn() % 4 == 0) emulated::yield();
    const T before = *place;
    *place = fold(before);
    return before;
}
template <class T>
T atomicAdd(T* place, T more) { return emulated_atomic(place, [more](T before) { return T(before + more); }); }
template <class T>
T atomicMax(T* place, T other) { return emulated_atomic(place, [other](T before) { return before > other ? before : other; }); }
