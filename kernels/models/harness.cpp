// Random collectives among ranks that are threads, without Python, for ThreadSanitizer.
// Usage: harness CALLS. It checks every result.
#include <sys/mman.h>

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <random>
#include <thread>

#include "../cpu/node/node.hpp"
#include "../cpu/base/parallel.hpp"
#include "../cpu/base/simd.hpp"

using namespace hpcai::cpu;

namespace {

constexpr std::size_t kHeap = 1 << 20;  // bytes of each rank
constexpr std::size_t kLengths[] = {9, 130, 2100, 33'000, 80'000};

void require(bool holds, const char* what, const Work& work) {
    if (holds) return;
    std::fprintf(stderr, "%s: kind %d, %zu elements, rank %d of %d\n", what, work.kind, work.n,
                 work.rank, work.ranks);
    std::_Exit(1);
}

std::uint32_t input(std::size_t i, int rank, int call) {
    return std::uint32_t(i * 7 + rank * 1000003 + call);
}

std::uint32_t expected(const Work& work, std::size_t i, int owner, int call) {
    if (work.kind == BROADCAST) return input(i, work.root, call);
    if (work.kind == ALLGATHER) return input(i, owner, call);
    if (work.kind == ALLTOALL)
        return input(i + (work.rank - owner) * (work.n / work.ranks), owner, call);
    return input(i, 0, call) * work.ranks + input(0, 1, 0) * (work.ranks * (work.ranks - 1) / 2);
}

void make_calls(Node& node, std::uint32_t* symmetric, int calls) {
    std::minstd_rand shared_random(node.size);
    std::minstd_rand local_random(node.rank + 1);
    std::vector<std::uint32_t> private_array(kHeap / 4);
    std::vector<std::uint32_t> other_array(kHeap / 4);
    for (int call = 0; call < calls; ++call) {
        const Kind kind = shared_random() % 3 ? Kind(ALLREDUCE + shared_random() % 5) : ALLREDUCE;
        const std::size_t longest = kLengths[shared_random() % std::size(kLengths)] * thread_count;
        const std::size_t rows = kind == ALLTOALL ? node.size : 1;
        const std::size_t n = shared_random() % longest / rows * rows;
        const int where = shared_random() % 4;
        const int root = shared_random() % node.size;
        std::uint32_t* x =
            where == 0 || (where == 1 && node.rank % 2) ? symmetric : private_array.data();
        for (std::size_t i = 0; i < n; ++i) x[i] = input(i, node.rank, call);
        // so that others fall asleep
        if (local_random() % 64 == 0) std::this_thread::sleep_for(std::chrono::milliseconds(3));

        Work work{kind, I32, SUM, 1, root, node.rank, node.size, n, 4, node.size};
        const std::size_t own = chunk(n, node.size, node.rank).first;
        std::uint32_t* result = x;
        work.set_buffers(x);
        if (local_random() % 2) {
            // Only x may be symmetric, so it is the buffer with all chunks.
            if (kind == REDUCE_SCATTER) {
                result = other_array.data();
                work.set_buffers(result + own, x);
            } else {
                std::swap_ranges(x, x + n, other_array.begin());
                work.set_buffers(x, other_array.data() + (kind == ALLGATHER ? own : 0));
            }
        }
        const bool differs = shared_random() % 16 == 0;
        const std::int64_t key[kKey] = {1, kind, std::int64_t(n), differs && node.rank == root};
        require(node.collective(work, key) == (differs ? MISMATCH : DONE), "wrong status", work);
        for (int owner = 0; owner < node.size && !differs; ++owner) {
            if (kind == REDUCE_SCATTER && owner != node.rank) continue;
            for (auto [i, end] = chunk(n, node.size, owner); i < end; ++i)
                require(result[i] == expected(work, i, owner, call), "wrong result", work);
        }
    }
}

void* zeroed(std::size_t bytes) {
    return mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
}

// with_linux: use cross-memory attach and membarrier, if the machine has them. per_domain: the ranks
// of each domain, which then meet in a tree; 0: one domain, and a flat barrier.
void run_ranks(int size, bool with_linux, int calls, int per_domain = 0) {
    std::vector<Ranks> domains;
    Ranks parents;
    for (int rank = 0; per_domain && rank < size; ++rank) {
        const int position = rank % per_domain;
        if (position == 0) domains.emplace_back();
        domains.back().push_back(rank);
        const int root = (size - 1) / per_domain * per_domain;
        const int in_domain = rank - position + (position - 1) / 2;
        parents.push_back(position ? in_domain : rank == root ? Barrier::kNobody : root);
    }
    auto* slots = static_cast<Slot*>(zeroed(sizeof(Slot) * size));
    auto* heap = static_cast<std::uint32_t*>(zeroed(kHeap * size));
    void* const wide_rings = zeroed(sizeof(Slot) * size * thread_count);
    std::vector<std::unique_ptr<Node>> nodes;
    for (int rank = 0; rank < size; ++rank) {
        Slot& slot = slots[rank];  // the counters wrap soon
        slot.arrivals = slot.report.arrivals = slot.verdict.arrivals = -20u;
        slot.announcements[0].arrivals = slot.announcements[1].arrivals = -20u;
        nodes.push_back(std::make_unique<Node>(rank, size, slots, 600, true));
    }
    for (auto& node : nodes) {
        node->heap.add_block(1, heap, kHeap, -1);
        node->staged_bytes.fill(100'000);
        node->attaches = with_linux && node->attach.probe();
        node->barrier.uses_membarrier = with_linux && Barrier::register_membarrier();
        node->ring.both_ways = !with_linux;
        if (thread_count > 1) node->ring.widen(wide_rings, thread_count);
        if (per_domain) {
            node->arrange(domains, parents, domains);
            node->unshared_bytes = with_linux ? 0 : 2048;
        }
    }
    std::vector<std::thread> threads;
    for (auto& node : nodes)
        threads.emplace_back(make_calls, std::ref(*node), heap + node->rank * kHeap / 4, calls);
    for (auto& thread : threads) thread.join();
}

}  // namespace

int main(int argc, char** argv) {
    const int calls = argc > 1 ? std::atoi(argv[1]) : 200;
    for (int size : {2, 3, 5})
        for (bool with_linux : {false, true}) run_ranks(size, with_linux, calls);
    run_ranks(7, false, calls, 3);
    run_ranks(33, true, calls, 33);
    run_ranks(16, true, calls, 4);
    use_team(3);  // the ranks take turns at the one pool
    for (bool with_linux : {false, true}) run_ranks(2, with_linux, calls);
    run_ranks(4, true, calls, 2);
    std::printf("all results are right (%s)\n", simd_name());
}
