// Traces every memory access of the node's collectives, on ranks that are threads. The other files
// are compiled with -fsanitize=thread, and this file stands in for the sanitizer's library.
// tests/comm/algorithms/test_node_counter.py builds it, and compares the counter with its output.
//
// Input, as numbers: the domains, the parents and the groups of Node::arrange; then for each call
// its kind, type, elements, whether it is symmetric, its staged bytes, and its owners. A list begins
// with its length. Output: a line for each call, with the fields of Counts.
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <iostream>
#include <set>
#include <thread>

#include "../cpu/node/node.hpp"

using namespace hpcai::cpu;

namespace {

constexpr std::size_t kArray = 16 << 20;  // bytes of room for each of a rank's two arrays

struct Counts {
    std::size_t barriers = 0;
    std::set<const volatile void*> flags;
    std::size_t system_calls = 0;
    std::size_t shortest_system_call = kArray;
    std::size_t memory_bytes = 0;
    std::size_t crossing_bytes = 0;
    std::set<std::size_t> crossing_header_lines;
};

std::vector<int> domain_of;
Slot* slots;
unsigned char* arrays;  // the symmetric ones, then the private ones
thread_local Counts* counts = nullptr;
thread_local int me;

// The offset of an address in some memory; at least its size if it lies elsewhere.
std::size_t offset_in(const void* memory, const volatile void* address) {
    return reinterpret_cast<std::uintptr_t>(address) - reinterpret_cast<std::uintptr_t>(memory);
}

bool holds_data(std::size_t in_slot) {
    const auto is_in = [&](std::size_t from, std::size_t bytes) { return in_slot - from < bytes; };
    return is_in(offsetof(Slot, ring), kRing) ||
           is_in(offsetof(Slot, report) + offsetof(Report, message), sizeof Report::message);
}

void touch(const volatile void* address, std::size_t bytes) {
    if (!counts) return;
    const std::size_t ranks = domain_of.size();
    if (const std::size_t at = offset_in(arrays, address); at < 2 * ranks * kArray) {
        counts->memory_bytes += bytes;
        if (domain_of[at / kArray % ranks] != domain_of[me]) counts->crossing_bytes += bytes;
    }
    const std::size_t at = offset_in(slots, address);
    if (at >= ranks * sizeof(Slot) || domain_of[at / sizeof(Slot)] == domain_of[me]) return;
    // Nobody writes the line of these flags unless a call fails, so it stays in each cache.
    if (at / kLine == offsetof(Slot, anyone_left) / kLine) return;
    if (holds_data(at % sizeof(Slot)))
        counts->crossing_bytes += bytes;
    else
        counts->crossing_header_lines.insert(at / kLine);
}

// Reading another rank's count of arrivals is polling a flag.
void poll(const volatile void* address) {
    const std::size_t at = offset_in(slots, address);
    if (!counts || at >= domain_of.size() * sizeof(Slot) || int(at / sizeof(Slot)) == me) return;
    const Slot& slot = slots[at / sizeof(Slot)];
    if (address == &slot.report.arrivals || address == &slot.verdict.arrivals ||
        address == &slot.arrivals || address == &slot.announcements[0].arrivals ||
        address == &slot.announcements[1].arrivals)
        counts->flags.insert(slot.announcements <= address && address < slot.announcements + 2
                                 ? &slot.arrivals
                                 : address);
}

ssize_t cross_memory(long number, pid_t pid, const iovec* here, const iovec* there) {
    if (counts) {
        ++counts->system_calls;
        counts->shortest_system_call = std::min(counts->shortest_system_call, here->iov_len);
    }
    touch(here->iov_base, here->iov_len);
    touch(there->iov_base, here->iov_len);
    return syscall(number, pid, here, 1ul, there, 1ul, 0ul);
}

template <class T>
std::istream& operator>>(std::istream& in, std::vector<T>& list) {
    std::size_t length = 0;
    in >> length;
    list.resize(length);
    for (T& item : list) in >> item;
    return in;
}

void* zeroed(std::size_t bytes) {
    constexpr int kFlags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    return mmap(nullptr, bytes, PROT_READ | PROT_WRITE, kFlags, -1, 0);
}

void print(const std::vector<Counts>& of_ranks) {
    Counts all;
    std::size_t flags = 0;
    std::size_t header_lines = 0;
    for (const Counts& rank : of_ranks) {
        flags = std::max(flags, rank.flags.size());
        all.system_calls = std::max(all.system_calls, rank.system_calls);
        all.shortest_system_call = std::min(all.shortest_system_call, rank.shortest_system_call);
        all.memory_bytes += rank.memory_bytes;
        all.crossing_bytes += rank.crossing_bytes;
        header_lines += rank.crossing_header_lines.size();
    }
    std::printf("%zu %zu %zu %zu %zu %zu %zu\n", of_ranks[0].barriers, flags, all.system_calls,
                all.shortest_system_call, all.memory_bytes, all.crossing_bytes, header_lines);
}

}  // namespace

extern "C" {
#define HPCAI_ACCESS(BYTES)                                         \
    void __tsan_read##BYTES(void* x) { touch(x, BYTES); }           \
    void __tsan_write##BYTES(void* x) { touch(x, BYTES); }          \
    void __tsan_unaligned_read##BYTES(void* x) { touch(x, BYTES); } \
    void __tsan_unaligned_write##BYTES(void* x) { touch(x, BYTES); }
HPCAI_ACCESS(1)
HPCAI_ACCESS(2)
HPCAI_ACCESS(4)
HPCAI_ACCESS(8)
HPCAI_ACCESS(16)
#define HPCAI_ATOMIC(BITS, T)                                                                      \
    T __tsan_atomic##BITS##_load(const volatile T* x, int) {                                       \
        touch(x, sizeof(T));                                                                       \
        poll(x);                                                                                   \
        return __atomic_load_n(x, __ATOMIC_SEQ_CST);                                               \
    }                                                                                              \
    void __tsan_atomic##BITS##_store(volatile T* x, T value, int) {                                \
        touch(x, sizeof(T));                                                                       \
        __atomic_store_n(x, value, __ATOMIC_SEQ_CST);                                              \
    }                                                                                              \
    T __tsan_atomic##BITS##_exchange(volatile T* x, T value, int) {                                \
        return __atomic_exchange_n(x, value, __ATOMIC_SEQ_CST);                                    \
    }                                                                                              \
    T __tsan_atomic##BITS##_fetch_add(volatile T* x, T by, int) {                                  \
        return __sync_fetch_and_add(x, by);                                                        \
    }                                                                                              \
    T __tsan_atomic##BITS##_fetch_sub(volatile T* x, T by, int) {                                  \
        return __sync_fetch_and_sub(x, by);                                                        \
    }                                                                                              \
    bool __tsan_atomic##BITS##_compare_exchange_strong(volatile T* x, T* old, T value, int, int) { \
        return __atomic_compare_exchange_n(x, old, value, false, __ATOMIC_SEQ_CST,                 \
                                           __ATOMIC_SEQ_CST);                                      \
    }
HPCAI_ATOMIC(8, std::uint8_t)
HPCAI_ATOMIC(32, std::uint32_t)
HPCAI_ATOMIC(64, std::uint64_t)

void __tsan_read_range(void* x, std::size_t bytes) { touch(x, bytes); }
void __tsan_write_range(void* x, std::size_t bytes) { touch(x, bytes); }
void __tsan_atomic_thread_fence(int) { __sync_synchronize(); }
void __tsan_atomic_signal_fence(int) {}
void __tsan_init() {}
void __tsan_func_entry(void*) {}
void __tsan_func_exit() {}
void __tsan_vptr_update(void*, void*) {}

void* __real_memcpy(void*, const void*, std::size_t);
void* __wrap_memcpy(void* out, const void* x, std::size_t bytes) {
    touch(x, bytes);
    touch(out, bytes);
    return __real_memcpy(out, x, bytes);
}

ssize_t process_vm_readv(pid_t pid, const iovec* here, unsigned long, const iovec* there,
                         unsigned long, unsigned long) noexcept {
    return cross_memory(SYS_process_vm_readv, pid, here, there);
}

ssize_t process_vm_writev(pid_t pid, const iovec* here, unsigned long, const iovec* there,
                          unsigned long, unsigned long) noexcept {
    return cross_memory(SYS_process_vm_writev, pid, here, there);
}
}

int main() {
    std::vector<Ranks> domains, groups;
    Ranks parents;
    std::cin >> domains >> parents >> groups;
    domain_of = Domains(domains).of;
    const int size = int(domain_of.size());
    slots = static_cast<Slot*>(zeroed(size * sizeof(Slot)));
    arrays = static_cast<unsigned char*>(zeroed(2 * size * kArray));
    std::vector<std::unique_ptr<Node>> nodes;
    for (int rank = 0; rank < size; ++rank) {
        Node& node = *nodes.emplace_back(std::make_unique<Node>(rank, size, slots, 600, true));
        node.arrange(domains, parents, groups);
        node.heap.add_block(1, arrays, kArray, -1);
        node.unshared_bytes = groups.empty() ? kShort : 0;
        node.attaches = true;
    }

    int kind, type, is_symmetric;
    std::size_t n, staged_bytes;
    std::vector<std::int64_t> owners;
    while (std::cin >> kind >> type >> n >> is_symmetric >> staged_bytes >> owners) {
        std::vector<Counts> of_ranks(size);
        const auto call = [&](Node& node) {
            unsigned char* const x = arrays + (node.rank + (is_symmetric ? 0 : size)) * kArray;
            Work work{Kind(kind),
                      Type(type),
                      SUM,
                      1,
                      0,
                      node.rank,
                      size,
                      n,
                      itemsize_of(Type(type)),
                      int(owners.size())};
            work.owner_ranks = owners.data();
            work.set_buffers(x);
            const std::int64_t key[kKey] = {};
            const std::uint32_t epoch = node.barrier.epoch();
            node.staged_bytes.fill(staged_bytes);
            me = node.rank;
            counts = &of_ranks[me];
            if (node.collective(work, key) != DONE) std::_Exit(1);
            counts->barriers = node.barrier.epoch() - epoch;
            counts = nullptr;
        };
        std::vector<std::thread> threads;
        for (auto& node : nodes) threads.emplace_back(call, std::ref(*node));
        for (auto& thread : threads) thread.join();
        print(of_ranks);
    }
}
