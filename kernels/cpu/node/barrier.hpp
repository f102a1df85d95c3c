// The barrier of a node's ranks, with a time limit. A rank whose wait fails *leaves*: that barrier
// and all later ones fail for every rank that has not passed them yet. Models: sleeper.pml and
// leave.pml in kernels/models.
//
// Few ranks meet at a *flat* barrier, where each polls all others. More meet in a tree, as
// hpcai/comm/base/domains.py builds it: each rank polls the reports of its children, and then
// publishes its own. The *leader* of each group copies the root's verdict for its members.
#pragma once
#include <functional>
#include <vector>

#include "domains.hpp"
#include "slot.hpp"

namespace hpcai::cpu {

class Barrier {
public:
    // crowded: there are more ranks than cores, so yield early.
    Barrier(int rank, int size, Slot* slots, double timeout_s, bool crowded);
    Barrier(const Barrier&) = delete;
    Barrier& operator=(const Barrier&) = delete;

    // Meet in a tree from the next barrier on; without groups, at a flat barrier. Equal on all
    // ranks. A group's first rank is its leader, and above the others. A leader's parent is a later
    // leader, so the last one is the root.
    void arrange(const Ranks& parents, const std::vector<Ranks>& groups);
    bool is_tree() const { return !places_.empty(); }

    // Arrive, and wait for all ranks. False: this rank has left, and failure() says why.
    bool pass();

    // The steps of `pass`, for the barrier at the start of a call. Arrive with the announcement of
    // this index, and wait for all ranks; in a tree only for the children.
    bool gather(int announcement);
    // A leader may then wait for the previous leader's report too.
    bool await_previous();
    // Publish this rank's report, and wait for the verdict with so many bytes of its message.
    bool release(std::size_t message_bytes);

    // Before a `pass`: ranks arrive at that barrier in turns, each after its predecessor, and can
    // then read what that one wrote. All ranks call it; `waits` is false for one that reads nothing.
    bool await_turn(bool waits);
    // For each rank its predecessor, or kNobody. Equal on all ranks.
    Ranks predecessors;

    const Ranks& children() const { return places_[rank_].children; }
    // The group of a leader; empty for other ranks.
    const Ranks& group() const { return group_; }
    int previous_leader() const { return places_[rank_].previous_leader; }
    bool is_root() const { return rank_ == root_; }
    const Report& verdict() const { return verdict_of(places_[rank_].leader); }
    static constexpr int kNobody = -1;

    Status failure() const { return failure_; }
    bool anyone_left() const { return slots_[0].anyone_left.load(std::memory_order_seq_cst); }
    std::uint32_t epoch() const { return epoch_; }
    // Wait until every rank has reached this barrier, has left or has ended. False after the limit.
    bool await_quiet(std::uint32_t epoch, double limit_s) const;

    // Ranks that the last barrier lacks, and whose processes have ended.
    std::vector<int> missing() const { return ranks_that(&Barrier::is_missing); }
    std::vector<int> ended() const { return ranks_that(&Barrier::has_ended); }
    // The rank that left first and its reason; -1 and DONE if no rank has left.
    std::pair<int, int> first_to_leave() const {
        const int rank = int(slots_[0].anyone_left) - 1;
        return {rank, rank < 0 ? DONE : Status(slots_[rank].left.load())};
    }

    // From now on end a wait for a rank whose process has ended. False if Linux cannot tell.
    bool watch();
    // End all ranks' waits, now and later. From any thread.
    void revoke() { slots_[0].revoked.store(1, std::memory_order_seq_cst); }
    bool revoked() const { return slots_[0].revoked.load(std::memory_order_acquire); }

    // An arrival needs a fence before it checks for sleepers and for ranks that have left. With
    // `uses_membarrier` those ranks make Linux run the fence instead, which interrupts every rank on
    // the node. All ranks must have registered.
    static bool register_membarrier();
    bool uses_membarrier = false;

    double timeout_s;
    // A long wait calls `on_wait` for signals, and often (with true) while `messages` is above 0.
    // It returns false to end the wait.
    std::function<bool(bool)> on_wait;
    const std::int64_t* messages = nullptr;
    // Set while a schedule has messages in flight, for which another node may wait: moves them.
    std::function<void()> advance;
    // Set while a thread of the program computes on this core. A yield would give it a whole time
    // slice, for which the other ranks then wait. A sleeper gets the core back when it is woken.
    bool shares_core = false;
    // When the present wait began (CLOCK_MONOTONIC; 0: there is none), and all waits beyond the
    // spinning, in seconds.
    std::atomic<double> waiting_since{0}, waited_s{0};

private:
    static constexpr int kNoAnnouncement = -1;

    // A rank's place in the tree.
    struct Place {
        Ranks children;
        int leader = kNobody;
        int previous_leader = kNobody;
    };

    Report& verdict_of(int leader) const {
        return leader == root_ ? slots_[leader].report : slots_[leader].verdict;
    }
    void publish(Word& counter);
    bool await(int rank, const Word& watched, Word& futex);
    bool await(int rank, Report& report) { return await(rank, report.arrivals, report.arrivals); }
    bool has_passed();
    Status wait_for(Slot& owner, const Word& watched, Word& futex);
    Status sleep(const Word& watched, Word& futex, double& begin);
    bool takes_turn_to_check_exits(double time) const;
    Status reason_to_give_up(bool checks_exits) const;
    bool is_abandoned() const;
    bool leave(Status reason);
    bool all_reached(std::uint32_t epoch) const;
    void fence_all() const;
    bool is_missing(int rank) const;
    bool holds_up_tree(int rank, std::uint32_t epoch) const;
    bool has_ended(int rank) const;
    bool has_left(int rank) const { return slots_[rank].left.load(std::memory_order_acquire); }
    std::vector<int> ranks_that(bool (Barrier::*holds)(int) const) const;

    const int rank_, size_, spins_;
    Slot* const slots_;
    std::uint32_t epoch_;  // the number of the last barrier; it wraps
    int spins_left_ = 0;   // in that barrier
    // From await_turn to the end of its barrier: the barrier's number. Else -1.
    std::atomic<std::int64_t> epoch_in_turns_{-1};
    std::vector<Place> places_;
    Ranks group_;
    int root_ = kNobody;
    Status failure_ = DONE;
    bool watches_ = false;
};

}  // namespace hpcai::cpu
