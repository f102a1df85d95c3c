// Every call begins with an announcement and the *opening barrier*. Then all ranks choose the same
// path:
//
//   arrays                                      path           file        barriers in all
//   all-reduce up to 32 bytes                   FOLD_INLINE    node.cpp    1
//   all-reduce up to 8 KiB, private             STAGE          ring.cpp    1 (a)
//   private, up to staged_bytes or              STAGE          ring.cpp    1 per segment (b)
//     without cross-memory attach
//   symmetric on all ranks, over 512 bytes      WORK_IN_PLACE  heap.cpp    2
//   all others                                  ATTACH         attach.cpp  2
//
//   path           copies of an element            system calls
//   FOLD_INLINE    1                               none
//   STAGE          1 to fold (a, b), 2 to move     none
//   WORK_IN_PLACE  0 to fold, 1 to move            none
//   ATTACH         1 each way                      1 or 2 per peer and 64 KiB (c)
//
// (a) 2 above Ring::unshared_bytes.
// (b) 2 in an all-reduce of more than 3 ranks.
// (c) All-gather and broadcast: 1 per peer and 16 MiB.
//
// A Fetch takes STAGE if its pieces are short or a broadcast of its longest offer would (with one
// reader: of all offers), else ATTACH.
// Waits beyond a microsecond make system calls on every path. All paths fold in the order of the
// ranks, and so give the same bytes.
#include "node.hpp"

#include <cstring>

#include "../float_mode.hpp"
#include "../simd.hpp"

namespace hpcai::cpu {
namespace {

// Bytes up to which a symmetric array is copied like a private array, to save a barrier. Copying a
// longer array is slow, since other cores have last written most of it.
constexpr std::size_t kTiny = 512;
static_assert(kInline <= kTiny, "all ranks send an inline message, wherever their arrays lie");

}  // namespace

Node::Node(int rank, int size, void* slots, double timeout_s, bool crowded)
    : rank(rank),
      size(size),
      barrier(rank, size, static_cast<Slot*>(slots), timeout_s, crowded),
      ring(rank, size, static_cast<Slot*>(slots), barrier),
      attach(rank, size, static_cast<Slot*>(slots), barrier),
      heap(rank, size),
      slots_(static_cast<Slot*>(slots)),
      messages_(size) {
    simd();  // may throw, which a collective must not
}

Status Node::collective(const Work& work, const std::int64_t* key) {
    if (in_call_) return NESTED;
    if (barrier.failure() != DONE) return ABANDONED;
    const DefaultFloatMode mode;
    in_call_ = true;
    const Status status = run(work, key);
    in_call_ = false;
    return status;
}

Status Node::fetch(const Fetch& fetch, const std::int64_t* key) {
    if (in_call_) return NESTED;
    if (barrier.failure() != DONE) return ABANDONED;
    in_call_ = true;
    const Status status = run(fetch, key);
    in_call_ = false;
    return status;
}

// Calls alternate between two announcements: a rank overwrites one two calls later, after a barrier
// that all its readers had to reach (announcements.pml). It is written right before the arrival:
// other ranks spin on its line, and would fetch it twice.
Status Node::run(const Work& work, const std::int64_t* key) {
    const std::int64_t place = work.bytes() <= kTiny ? -1 : heap.place_of(work.x, work.bytes());
    const Path expected = place < 0 ? private_path(work) : WORK_IN_PLACE;
    if (expected == STAGE) ring.put(work, 0);
    const std::uint64_t digest = checks ? digest_of(key) : 0;
    ++calls_;
    Announcement& mine = announced(rank);
    mine.digest = digest;
    mine.place = place;
    mine.address = reinterpret_cast<std::uintptr_t>(work.x);
    if (expected == FOLD_INLINE) std::memcpy(mine.message, work.x, work.bytes());

    Release& release = slots_[barrier.gathers() ? barrier.leader : rank].release;
    const bool opened = barrier.pass(turn(), [&] {
        release.agreement = compare();
        if (choose(work, release.agreement) == FOLD_INLINE) fold_inline(work, release.result);
    });
    if (!opened) return protect_array(work, barrier.epoch());

    const Agreement agreement = barrier.gathers() ? release.agreement : compare();
    switch (const Path path = choose(work, agreement)) {
        case NOTHING: return agreement.same_call ? DONE : MISMATCH;
        case FOLD_INLINE:
            if (barrier.gathers())
                std::memcpy(work.x, release.result, work.bytes());
            else
                fold_inline(work, work.x);
            return DONE;
        case STAGE: return ring.run(work, agreement.none_symmetric) ? DONE : barrier.failure();
        default: return work_in_others(work, path);
    }
}

// A rank that leaves need not protect its offer: the others only read it, and then fail at the
// closing barrier. But a reader stops the deliveries to its array.
Status Node::run(const Fetch& fetch, const std::int64_t* key) {
    const std::size_t bytes = fetch.longest * unsigned(fetch.has_one_reader ? size : 1);
    const bool is_staged = fetch.is_short || !attaches || bytes <= staged_bytes[BROADCAST];
    const bool awaits_deliveries = !is_staged && fetch.is_the_reader();
    if (is_staged) ring.put(fetch, 0);
    if (awaits_deliveries) attach.ask_for_deliveries(fetch);
    const std::uint64_t digest = checks ? digest_of(key) : 0;
    ++calls_;
    Announcement& mine = announced(rank);
    mine.digest = digest;
    mine.place = -1;
    mine.address = reinterpret_cast<std::uintptr_t>(fetch.offer);

    Release& release = slots_[barrier.gathers() ? barrier.leader : rank].release;
    const bool opened = barrier.pass(turn(), [&] { release.agreement = compare(); });
    const std::uint32_t opening = barrier.epoch();
    const auto leave = [&] {
        if (awaits_deliveries && all_announced(opening) && compare().same_call)
            stop_copies(opening + 1);
        return barrier.failure();
    };
    if (!opened) return leave();
    const Agreement agreement = barrier.gathers() ? release.agreement : compare();
    if (!agreement.same_call) return MISMATCH;
    if (is_staged) return ring.run(fetch) ? DONE : barrier.failure();
    mine.denied = !(fetch.has_one_reader ? attach.deliver(fetch) : attach.run(fetch, turn()));
    return barrier.pass() ? close_attach() : leave();
}

// After the closing barrier of cross-memory copies.
inline Status Node::close_attach() const {
    for (int r = 0; r < size; ++r)
        if (announced(r).denied) return UNREACHED;
    return DONE;
}

inline Agreement Node::compare() const {
    const Announcement& mine = announced(rank);
    Agreement agreement{true, mine.place >= 0, true};
    for (int r = 0; r < size; ++r) {
        agreement.same_call &= announced(r).digest == mine.digest;
        agreement.all_symmetric &= announced(r).place == mine.place;
        agreement.none_symmetric &= announced(r).place < 0;
    }
    return agreement;
}

inline Node::Path Node::private_path(const Work& work) const {
    if (work.n == 0) return NOTHING;
    if (is_short(work)) return work.bytes() <= kInline ? FOLD_INLINE : STAGE;
    return attaches && work.bytes() > staged_bytes[work.kind] ? ATTACH : STAGE;
}

inline Node::Path Node::choose(const Work& work, Agreement agreement) const {
    if (!agreement.same_call) return NOTHING;
    if (agreement.none_symmetric) return private_path(work);
    if (agreement.all_symmetric) return WORK_IN_PLACE;
    return attaches ? ATTACH : STAGE;
}

inline void Node::fold_inline(const Work& work, void* out) {
    for (int r = 0; r < size; ++r) messages_[r] = r == rank ? work.x : announced(r).message;
    work.fold(&out, 1, messages_.data(), {0, work.n});
}

// The paths on which ranks read and write each other's arrays. The *closing barrier* says that all
// have finished.
Status Node::work_in_others(const Work& work, Path path) {
    const std::uint32_t opening = barrier.epoch();
    if (path == ATTACH)
        announced(rank).denied = !attach.run(work, turn());
    else
        heap.run(work, announced(rank).place);
    if (!barrier.pass()) return protect_array(work, opening);
    return path == ATTACH ? close_attach() : DONE;
}

// This rank has left, and its program may now reuse the array. Ranks that pass the opening barrier
// from now on leave too; those that have passed it are stopped, awaited or cut off.
Status Node::protect_array(const Work& work, std::uint32_t opening) {
    const Path path = all_announced(opening) ? choose(work, compare()) : NOTHING;
    const std::uint32_t closing = opening + 1;
    if (path == ATTACH) {
        stop_copies(closing);
    } else if (path == WORK_IN_PLACE && !barrier.await_quiet(closing, grace_s) &&
               !heap.unshare(work, announced(rank).place)) {
        must_keep_array = !barrier.await_quiet(closing, barrier.timeout_s);
    }
    return barrier.failure();
}

bool Node::all_announced(std::uint32_t opening) const {
    for (int r = 0; r < size; ++r)
        if (announced(r).arrivals.load(std::memory_order_acquire) != opening) return false;
    return true;
}

// Cancel the cross-memory copies that have not begun, and wait for the others.
void Node::stop_copies(std::uint32_t closing) {
    attach.cancel_copies();
    must_keep_array = !barrier.await_quiet(closing, grace_s);
}

}  // namespace hpcai::cpu
