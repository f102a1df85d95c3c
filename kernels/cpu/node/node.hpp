// Collectives among the ranks of one node, through shared memory. node.cpp has the table of paths.
#pragma once
#include <array>

#include "attach.hpp"
#include "barrier.hpp"
#include "chain.hpp"
#include "heap.hpp"
#include "ring.hpp"

namespace hpcai::cpu {

class Node {
public:
    // slots: `size` zeroed Slots in memory that all ranks share. crowded: there are more ranks than
    // cores.
    Node(int rank, int size, void* slots, double timeout_s, bool crowded);

    // Compare the key with the other ranks' keys, then do the work. Throws nothing.
    Status collective(const Work& work, const std::int64_t* key);
    Status fetch(const Fetch& fetch, const std::int64_t* key);
    bool in_call() const { return in_call_; }

    // From the next call on, follow these domains, and meet as Barrier::arrange says. Its groups,
    // one after the other, have the ranks in the domains' order. Equal on all ranks.
    void arrange(const std::vector<Ranks>& lists, const Ranks& parents,
                 const std::vector<Ranks>& groups);

    const int rank, size;
    Domains domains;
    Barrier barrier;
    Ring ring;
    Chain chain;
    Attach attach;
    Heap heap;

    // Equal on all ranks: whether they use cross-memory attach, and by kind the bytes up to which
    // arrays take the rings anyway.
    bool attaches = false;
    std::array<std::size_t, kKinds> staged_bytes{};
    // Up to so many bytes, kShort at most, each rank folds a whole all-reduce: it reads P - 1
    // arrays instead of 2, and saves barriers. Equal on all ranks.
    std::size_t unshared_bytes = kShort;
    // Bit k: MPI sums private arrays of up to 2**k bytes faster, and longer than half of that. Equal
    // on all ranks.
    std::uint64_t mpi_sizes = 0;
    // For benchmarks, equal on all ranks: false skips the comparison of calls.
    bool checks = true;
    // Seconds for which a rank that leaves a call waits for ranks that work in its array.
    double grace_s = 2;
    // Set by a call that failed while another rank may be within a copy to its array: the array
    // must never be freed.
    bool must_keep_array = false;

private:
    enum Path { NOTHING, FOLD_INLINE, STAGE, CHAIN, WORK_IN_PLACE, ATTACH, MPI };

    Status run(const Work& work, const std::int64_t* key);
    Status enqueue(const Work& work, const std::int64_t* key);
    Status run(const Fetch& fetch, const std::int64_t* key);
    void announce(const std::int64_t* key, std::int64_t place, std::uintptr_t source,
                  std::uintptr_t target);
    bool open(const Work* inlined);
    bool open_tree(const Work* inlined);
    bool fold_group(const Work& work);
    void note_denial() { slots_[0].denied_call.store(calls_, std::memory_order_relaxed); }
    Status close_attach() const;
    int turn() const { return int(calls_ % 2); }
    Announcement& announced(int r) const { return slots_[r].announcements[turn()]; }
    Agreement compare() const;
    Agreement agreement() const;
    bool prefers_mpi(const Work& work) const;
    std::int64_t place_of(const Work& work) const;
    bool needs_chain(const Work& work) const;
    Path private_path(const Work& work) const;
    Path choose(const Work& work, Agreement agreement) const;
    void fold_inline(const Work& work);
    Status work_in_others(const Work& work, Path path);
    Status protect_array(const Work& work, std::uint32_t opening);
    bool all_announced(std::uint32_t opening) const;
    void stop_copies(std::uint32_t closing);

    Slot* const slots_;
    std::size_t inline_bytes_ = kInline;
    std::uint64_t calls_ = 0;
    bool in_call_ = false;
    std::vector<const void*> messages_;
};

}  // namespace hpcai::cpu
