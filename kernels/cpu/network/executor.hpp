// The native executor: runs one rank's schedules (hpcai/comm/algorithms/schedule.py) over a link,
// without Python between the steps.
#pragma once
#include <atomic>
#include <functional>
#include <memory>

#include "../node/node.hpp"
#include "../base/parallel.hpp"
#include "link.hpp"
#include "tcp_link.hpp"

namespace hpcai::cpu {

#define HPCAI_ACTIONS(EACH) \
    EACH(SEND)              \
    EACH(RECEIVE)           \
    EACH(WAIT)              \
    EACH(FOLD)              \
    EACH(COPY)              \
    EACH(WIDEN)             \
    EACH(NARROW)            \
    EACH(ON_NODE)           \
    EACH(COMPARE)           \
    EACH(CHECK)             \
    EACH(PACK)              \
    EACH(FETCH)             \
    EACH(ENCODE)            \
    EACH(DECODE)
enum Action : int { HPCAI_ACTIONS(HPCAI_MEMBER) };

// A place is the number of a buffer, followed by so many bits of an offset in it.
constexpr int kOffsetBits = 44;

// A step as `Row` in hpcai/comm/executors/native.py has it.
#define HPCAI_STEP(EACH) \
    EACH(action)         \
    EACH(place)          \
    EACH(left)           \
    EACH(right)          \
    EACH(nbytes)         \
    EACH(slot)           \
    EACH(peer)           \
    EACH(divisor)        \
    EACH(kind)           \
    EACH(itemsize)       \
    EACH(owners)         \
    EACH(windows)        \
    EACH(lag)
struct Step {
    HPCAI_STEP(HPCAI_INTEGER)
};

// As `PackRule` there. A step PACK has the index of its rule as its `slot`.
#define HPCAI_PACK_RULE(EACH) \
    EACH(array)               \
    EACH(elements)            \
    EACH(itemsize)            \
    EACH(parts)               \
    EACH(first_chunk)         \
    EACH(chunk_step)          \
    EACH(chunks)              \
    EACH(offset)              \
    EACH(length)              \
    EACH(slots)               \
    EACH(slot_itemsize)       \
    EACH(cell_length)         \
    EACH(pitch)               \
    EACH(first_slot)          \
    EACH(unpacks)
struct PackRule {
    HPCAI_PACK_RULE(HPCAI_INTEGER)
};

constexpr std::size_t kDigestOffset = kLine - 8;  // in the scratch, as DIGEST

// What sends the messages after the check, as in hpcai/comm/executors/python.py.
enum class LinkKind : int { MESSAGES, CONNECTIONS, ZERO_COPY };

// A schedule, with the types and the operation of its call.
struct Routine {
    std::vector<Step> steps;
    std::vector<PackRule> rules;
    std::vector<Piece> pieces;         // of all steps FETCH
    std::vector<std::int64_t> tables;  // of all steps ENCODE, DECODE and ON_NODE
    std::size_t scratch_bytes;
    Type array_type, fold_type;
    Op op;
    LinkKind link;
};

class Executor {
public:
    // node: of this rank and the others on its node; null if it is alone. crowded: there are more
    // ranks than cores.
    Executor(std::unique_ptr<Link> link, Node* node, bool crowded, bool has_spare_core);
    virtual ~Executor();
    Executor(const Executor&) = delete;
    Executor& operator=(const Executor&) = delete;

    // buffers: the address of each; this fills in that of the scratch. key: of stochastic rounding.
    Status run(const Routine& routine, std::uint64_t digest, unsigned char** buffers,
               std::uint32_t key);
    // Make room for a routine. Not within a call.
    void reserve(std::size_t scratch_bytes);

    bool in_call() const { return in_call_; }
    // DONE, or the reason for which this rank has left a call half-way. Later calls end with
    // ABANDONED.
    Status failure() const { return failure_; }
    bool failed_on_node = false;
    int link_error = 0;
    // in the running call, or in the one that failed
    bool is_on_connections() const { return link_ != messages_.get(); }
    std::unique_ptr<TcpLink> connections;  // null if this rank has none
    // Set by a call that failed while MPI or another rank may still use its array: the array must
    // never be freed.
    bool must_keep_array = false;

    double timeout_s = 0;
    double link_byte_s = 0;  // the time of a byte on the node's link; 0 if it was not measured
    // A long wait calls `on_wait` for signals, and often (with true) while `expected` is above 0.
    // It returns false to end the wait.
    std::function<bool(bool)> on_wait;
    const std::int64_t* expected = nullptr;
    // As in Barrier. Only waits before the check, also on the node, count in `waited_s`: later ones
    // are for transfers.
    std::atomic<double> waiting_since{0}, waited_s{0};
    double coding_s = 0;  // in all steps ENCODE and DECODE

protected:
    // For a subclass with steps of its own (gpu/replay.cpp), whose ranks have compared their call.
    void begin_compared() {
        is_checked_ = true;
        signals_due_ = 0;
    }
    void end_compared(Status status) { must_keep_array |= status != DONE && in_flight_; }
    Status send(int slot, int peer, const unsigned char* data, std::size_t bytes);
    Status receive(int slot, int peer, unsigned char* data, std::size_t bytes);
    Status await(int slot);
    Status meet();
    // `await` takes this in place of a slot, and then polls that function.
    static constexpr int kOtherWork = -1;
    virtual Status poll_other_work(bool&) { return ABANDONED; }

private:
    unsigned char* at(std::int64_t place) const {
        return buffers_[place >> kOffsetBits] + (place & ((std::int64_t(1) << kOffsetBits) - 1));
    }
    std::uint64_t& digest() const {
        return *reinterpret_cast<std::uint64_t*>(buffers_[1] + kDigestOffset);
    }
    Status run_step(const Routine& routine, const Step& step);
    void pack(const Routine& routine, const PackRule& rule);
    Status check(const Routine& routine);
    Status on_node(const Routine& routine, const Step& step);
    Status with_node(const Work& work);
    Status fetch(const Routine& routine, const Step& step);
    Status ended_on_node(Status status, double waited_before);
    void code(const Routine& routine, const Step& step);
    void advance();
    Status started(int slot, int error);
    Status poll(int slot, bool& complete);
    Status wait(int slot);
    Status wait_long(int slot, double& begin);
    double transfer_nap() const;
    void count_wait(double seconds);
    bool yields_core() const {
        return !has_spare_core_ && is_computing.load(std::memory_order_relaxed);
    }

    const std::unique_ptr<Link> messages_;
    Link* link_;  // that sends the messages now
    Node* const node_;
    const int spins_;
    const bool has_spare_core_;
    unsigned char* mapping_ = nullptr;
    unsigned char* scratch_ = nullptr;
    std::size_t mapping_bytes_ = 0;
    std::size_t scratch_bytes_ = 0;
    Status failure_ = DONE;
    bool in_call_ = false;

    // Of the running call.
    std::int64_t node_key_[kKey] = {};
    unsigned char** buffers_ = nullptr;
    std::uint32_t key_ = 0;
    std::uint64_t in_flight_ = 0;  // a bit for each slot
    std::size_t incoming_bytes_[kMaxInFlight] = {};
    bool is_checked_ = false;
    bool node_differs_ = false;
    double signals_due_ = 0;
    double keeps_core_until_ = 0;
};

}  // namespace hpcai::cpu
