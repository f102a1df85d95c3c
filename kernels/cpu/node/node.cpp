// Every call begins with an announcement and the *opening barrier*. Then all ranks take the first
// path that fits:
//
//   arrays                                      path           file        barriers in all
//   private sums that were tuned so (c)         MPI            Python      1
//   a list, with 2 or 3 ranks of one thread     STAGE          ring.cpp    1 per segment
//   other lists                                 CHAIN          chain.cpp   as below
//   all-reduce up to 32 bytes; in a tree 512    FOLD_INLINE    node.cpp    1
//   private all-reduce up to unshared_bytes     STAGE          ring.cpp    1
//   in several NUMA domains, but all-to-all;    CHAIN          chain.cpp   1 per segment and
//     reduce-scatter with few owners                                         domain (d)
//   symmetric on all ranks, over 512 bytes      WORK_IN_PLACE  heap.cpp    2
//   over staged_bytes and 8 KiB (a)             ATTACH         attach.cpp  2
//   more than 3 ranks: all-reduce, and          CHAIN          chain.cpp   1 per segment, and 1
//     windows if ranks have threads
//   all others                                  STAGE          ring.cpp    1 per segment
//
//   path           copies of an element            system calls
//   FOLD_INLINE    1                               none
//   STAGE          1 to fold, 2 to move            none
//   CHAIN          2; 1 if symmetric               none
//   WORK_IN_PLACE  0 to fold, 1 to move            none
//   ATTACH         1 each way                      1 or 2 per peer and 32 to 64 KiB (b)
//
// (a) With more than 16 ranks only all-gather and all-to-all.
// (b) All-gather and broadcast: 1 per peer and 16 MiB.
// (c) Of f32 and f64. MPI has no 16-bit floats, and `reproducible` sums integers.
// (d) Sums of up to 8 KiB: at most 3 in all.
//
// A Fetch takes STAGE if its pieces are short or a broadcast of its longest offer would (with one
// reader: of all offers), else ATTACH.
// Waits beyond a microsecond make system calls on every path. All paths but MPI fold in
// Domains::order, and so give the same bytes.
// hpcai/comm/algorithms/node_counter.py counts their work.
//
// A *symmetric* array lies in the shared heap, and its *place* says where; a *private* one has the
// place -1. An *announcement* has a rank's place and its *digest*, a hash of its call. To *stage*
// is to copy through shared segments, and to *attach* is to use Linux's cross-memory attach. To
// *fold* is to reduce elementwise. In a tree barrier, a *leader* folds the messages of its group.
#include "node.hpp"

#include <cstring>

#include "../base/float_mode.hpp"
#include "../base/simd.hpp"

namespace hpcai::cpu {
namespace {

// Bytes up to which a symmetric array is copied like a private array, to save a barrier. Copying a
// longer array is slow, since other cores have last written most of it.
constexpr std::size_t kTiny = 512;
static_assert(kReported <= kTiny, "all ranks send an inline message, wherever their arrays lie");

// A rank that would leave a call to MPI announces this place. So MPI gets the call only if all
// ranks would leave it.
constexpr std::int64_t kPlaceOfMpi = INT64_MAX;

// bytes of all messages that one leader folds, at most
constexpr std::size_t kLeaderBytes = 16 << 10;

// up to so many ranks each fold a whole segment, instead of one part for all
constexpr int kFew = 3;

// In a reduce-scatter an owner folds for at most so many ranks; else all ranks share the folds.
constexpr int kRanksPerOwner = 8;

}  // namespace

Node::Node(int rank, int size, void* slots, double timeout_s, bool crowded)
    : rank(rank),
      size(size),
      domains(size),
      barrier(rank, size, static_cast<Slot*>(slots), timeout_s, crowded),
      ring(rank, size, static_cast<Slot*>(slots), domains, barrier),
      chain(rank, domains, ring, barrier),
      attach(rank, size, static_cast<Slot*>(slots), barrier),
      heap(rank, size),
      slots_(static_cast<Slot*>(slots)),
      messages_(size + 1) {
    simd();  // may throw, which a collective must not
}

void Node::arrange(const std::vector<Ranks>& lists, const Ranks& parents,
                   const std::vector<Ranks>& groups) {
    domains = Domains(lists);
    barrier.arrange(parents, groups);
    barrier.predecessors = domains.predecessors();
    // A leader folds its whole group while all ranks wait, so large groups inline only short
    // arrays.
    inline_bytes_ = groups.empty() ? kInline : kReported;
    for (const Ranks& group : groups)
        inline_bytes_ = std::clamp(kLeaderBytes / group.size(), kInline, inline_bytes_);
}

// A wait runs signal handlers, which may call again: hence NESTED. After a failure the ranks no
// longer count the same barriers: hence ABANDONED.
Status Node::collective(const Work& work, const std::int64_t* key) {
    if (in_call_) return NESTED;
    if (barrier.failure() != DONE) return ABANDONED;
    // The program may flush subnormal numbers, but all ranks must get the same bytes.
    const DefaultFloatMode mode;
    in_call_ = true;
    // A step may stay unfinished only in the chain, which else would fill and drain for each one.
    const bool lags = work.lag != kNoLag && domains.count() > 1;
    const Status status = lags ? enqueue(work, key) : run(work, key);
    in_call_ = false;
    return status;
}

// As `collective`. It only copies, so the floating-point mode does not matter.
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
inline void Node::announce(const std::int64_t* key, std::int64_t place, std::uintptr_t source,
                           std::uintptr_t target) {
    const std::uint64_t digest = checks ? digest_of(key) : 0;
    ++calls_;
    Announcement& mine = announced(rank);
    mine.digest = digest;
    mine.place = place;
    mine.source = source;
    mine.target = target;
}

// The opening barrier. inlined: an all-reduce that travels with it, or null.
// Other ranks fetch the announcement's cache line anyway, so a short array needs no second barrier.
inline bool Node::open(const Work* inlined) {
    if (barrier.is_tree()) return open_tree(inlined);
    if (inlined) std::memcpy(announced(rank).message, inlined->input(), inlined->bytes());
    return barrier.gather(turn());
}

// If the calls differ, a leader folds meaningless messages, and no rank reads the result.
// Each rank compares only with its children, so that none reads the lines of all ranks.
bool Node::open_tree(const Work* inlined) {
    if (!barrier.gather(turn())) return false;
    const Announcement& mine = announced(rank);
    Agreement agreement{true, mine.place >= 0, mine.place < 0};
    for (const int child : barrier.children()) {
        const Report& below = slots_[child].report;
        agreement.same_call &= below.agreement.same_call && below.digest == mine.digest;
        agreement.all_symmetric &= below.agreement.all_symmetric && below.place == mine.place;
        agreement.none_symmetric &= below.agreement.none_symmetric;
    }
    Report& report = slots_[rank].report;
    if (inlined && barrier.group().empty())
        std::memcpy(report.message, inlined->input(), inlined->bytes());
    else if (inlined && !fold_group(*inlined))
        return false;
    report.agreement = agreement;
    report.digest = mine.digest;
    report.place = mine.place;
    return barrier.release(inlined ? inlined->bytes() : 0);
}

// A leader continues the previous leader's sum with the messages of its group.
// Summing the groups apart would take fewer hops, but give other bits than the other paths.
bool Node::fold_group(const Work& work) {
    const int previous = barrier.previous_leader();
    const bool is_first = previous == Barrier::kNobody;
    int count = 0;
    if (!is_first) messages_[count++] = slots_[previous].report.message;
    for (const int r : barrier.group()) {
        const unsigned char* const message = r == rank ? work.input() : slots_[r].report.message;
        // Fetch the lines from other cores while the previous leader still folds.
        for (std::size_t at = 0; at < work.bytes(); at += kLine) __builtin_prefetch(message + at);
        messages_[count++] = message;
    }
    if (!barrier.await_previous()) return false;
    work.fold_link(slots_[rank].report.message, messages_.data(), count, work.n, is_first,
                   barrier.is_root());
    return true;
}

// No rank writes another's array here, so one that leaves has nothing to protect.
// The step joins the running chain, and may finish in a later call.
Status Node::enqueue(const Work& work, const std::int64_t* key) {
    const std::int64_t place = heap.place_of(work.array(), work.array_bytes());
    announce(key, place, work.source, work.target);
    if (!open(nullptr)) return barrier.failure();
    const Agreement agreed = agreement();
    if (!agreed.same_call) return MISMATCH;
    const std::ptrdiff_t stride = agreed.all_symmetric ? heap.stride_of(place) : 0;
    return chain.enqueue(work, stride) ? DONE : barrier.failure();
}

Status Node::run(const Work& work, const std::int64_t* key) {
    // Unfinished steps of the chain still use the segments.
    if (!chain.is_drained()) return ABANDONED;
    const std::int64_t place = work.bytes() <= kTiny ? -1 : place_of(work);
    if (place >= 0 && work.array() != work.input()) {
        // A symmetric target takes the place of the ring, and MPI is called in place.
        work.keep(work.sent_by(rank));
        Work in_target = work;
        in_target.source = work.target;
        return run(in_target, key);
    }
    const Path expected = place < 0 ? private_path(work) : NOTHING;
    // Copy the first segment before the opening barrier, which then serves that segment too. The
    // guess may be wrong if other ranks have symmetric arrays; the path then starts anew.
    if (expected == STAGE) ring.put(work, 0);
    if (expected == CHAIN) chain.start(work);
    announce(key, place, work.source, work.target);
    if (!open(expected == FOLD_INLINE ? &work : nullptr))
        return protect_array(work, barrier.epoch());

    if (barrier.advance) barrier.advance();  // answers the handshake of a message just started
    const Agreement agreed = agreement();
    switch (const Path path = choose(work, agreed)) {
        case NOTHING: return agreed.same_call ? DONE : MISMATCH;
        case MPI: return FOR_MPI;
        case FOLD_INLINE: fold_inline(work); return DONE;
        case STAGE: return ring.run(work, agreed.none_symmetric) ? DONE : barrier.failure();
        case CHAIN: {
            const std::ptrdiff_t stride = agreed.all_symmetric ? heap.stride_of(place) : 0;
            const bool has_started = agreed.all_symmetric || agreed.none_symmetric;
            return chain.run(work, stride, has_started) ? DONE : barrier.failure();
        }
        default: return work_in_others(work, path);
    }
}

// A rank that leaves need not protect its offer: the others only read it, and then fail at the
// closing barrier. But a reader stops the deliveries to its array.
Status Node::run(const Fetch& fetch, const std::int64_t* key) {
    if (!chain.is_drained()) return ABANDONED;
    const std::size_t bytes = fetch.longest * unsigned(fetch.has_one_reader ? size : 1);
    const bool is_staged = fetch.is_short || !attaches || bytes <= staged_bytes[BROADCAST];
    const bool awaits_deliveries = !is_staged && fetch.is_the_reader();
    if (is_staged) ring.put(fetch, 0);
    if (awaits_deliveries) attach.ask_for_deliveries(fetch);
    announce(key, -1, reinterpret_cast<std::uintptr_t>(fetch.offer), 0);
    const bool opened = open(nullptr);
    const std::uint32_t opening = barrier.epoch();
    const auto leave = [&] {
        if (awaits_deliveries && all_announced(opening) && compare().same_call)
            stop_copies(opening + 1);
        return barrier.failure();
    };
    if (!opened) return leave();
    if (!agreement().same_call) return MISMATCH;
    if (is_staged) return ring.run(fetch) ? DONE : barrier.failure();
    if (!(fetch.has_one_reader ? attach.deliver(fetch) : attach.run(fetch, turn()))) note_denial();
    return barrier.pass() ? close_attach() : leave();
}

// After the closing barrier of cross-memory copies.
// A rank that was denied access notes that in rank 0's slot, so that all ranks report the error.
inline Status Node::close_attach() const {
    return slots_[0].denied_call.load(std::memory_order_relaxed) == calls_ ? UNREACHED : DONE;
}

// Every rank reads the same announcements, so all reach one verdict without another barrier. Arrays
// count as symmetric only at equal places, since a rank finds the others' parts by a stride.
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

// After the opening barrier.
// In a tree the root has compared for all, which spares each rank reading every announcement.
inline Agreement Node::agreement() const {
    return barrier.is_tree() ? barrier.verdict().agreement : compare();
}

// Whether `doctor --tune` has found MPI faster for this size. `mpi_sizes` has a bit for each power
// of two, to which the bytes are rounded up.
inline bool Node::prefers_mpi(const Work& work) const {
    if (!mpi_sizes || !work.allows_mpi || work.kind != ALLREDUCE || work.op != SUM) return false;
    if (work.type != F32 && work.type != F64) return false;
    return mpi_sizes >> (64 - __builtin_clzll(work.bytes() - 1)) & 1;
}

// The wish for MPI travels as a place, so the comparison of places also tells whether all have it.
inline std::int64_t Node::place_of(const Work& work) const {
    const std::int64_t place = heap.place_of(work.array(), work.array_bytes());
    return place < 0 && prefers_mpi(work) ? kPlaceOfMpi : place;
}

// In an all-to-all each byte has one reader, and crosses between domains once on every path.
// Other collectives would cross once for each rank, and the chain crosses once for each domain.
inline bool Node::needs_chain(const Work& work) const {
    if (domains.count() > 1) return work.kind != ALLTOALL;
    return work.kind == REDUCE_SCATTER && size > kRanksPerOwner * work.owners;
}

// It depends only on the call and on settings that are equal on all ranks, so all choose alike.
// Attach saves a copy but costs system calls for each peer, so it is for long arrays and few ranks.
inline Node::Path Node::private_path(const Work& work) const {
    if (work.n == 0) return NOTHING;
    if (work.is_list()) return size > kFew || ring.width() > 1 || needs_chain(work) ? CHAIN : STAGE;
    if (work.kind == ALLREDUCE && work.bytes() <= inline_bytes_) return FOLD_INLINE;
    if (work.kind == ALLREDUCE && work.bytes() <= unshared_bytes) return STAGE;
    if (needs_chain(work)) return CHAIN;
    const bool suits_attach =
        size <= Attach::kMaxRanksToFold || work.kind == ALLGATHER || work.kind == ALLTOALL;
    if (attaches && suits_attach && !is_short(work) && work.bytes() > staged_bytes[work.kind])
        return ATTACH;
    const bool shares_windows = work.windows && ring.width() > 1;
    return (work.kind == ALLREDUCE || shares_windows) && size > kFew ? CHAIN : STAGE;
}

// If only some arrays are symmetric, all ranks treat theirs as private.
inline Node::Path Node::choose(const Work& work, Agreement agreement) const {
    if (!agreement.same_call) return NOTHING;
    if (!agreement.all_symmetric) return private_path(work);
    if (announced(rank).place == kPlaceOfMpi) return MPI;
    return needs_chain(work) ? CHAIN : WORK_IN_PLACE;
}

// In a tree the leaders have folded already. Otherwise each rank folds all messages itself, in the
// same order, which saves a second barrier.
inline void Node::fold_inline(const Work& work) {
    if (barrier.is_tree()) {
        std::memcpy(work.result(), barrier.verdict().message, work.bytes());
        return;
    }
    auto message = messages_.begin();
    for (const int r : domains.order) *message++ = r == rank ? work.input() : announced(r).message;
    void* const out = work.result();
    work.fold(&out, 1, messages_.data(), {0, work.n});
}

// The paths on which ranks read and write each other's arrays. The *closing barrier* says that all
// have finished.
Status Node::work_in_others(const Work& work, Path path) {
    const std::uint32_t opening = barrier.epoch();
    if (path == WORK_IN_PLACE)
        heap.run(work, announced(rank).place);
    else if (!attach.run(work, turn()))
        note_denial();
    if (!barrier.pass()) return protect_array(work, opening);
    return path == ATTACH ? close_attach() : DONE;
}

// This rank has left, and its program may now reuse the array. Ranks that pass the opening barrier
// from now on leave too; those that have passed it are stopped, awaited or cut off.
// Otherwise a late or frozen rank could write into memory that holds other data by then.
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

// If a rank has not arrived, no rank can have passed the opening barrier and begun to copy.
bool Node::all_announced(std::uint32_t opening) const {
    for (int r = 0; r < size; ++r)
        if (announced(r).arrivals.load(std::memory_order_acquire) != opening) return false;
    return true;
}

// Cancel the cross-memory copies that have not begun, and wait for the others.
// A copy under way cannot be stopped. If its rank stays frozen, the array must never be freed.
void Node::stop_copies(std::uint32_t closing) {
    attach.cancel_copies();
    must_keep_array = !barrier.await_quiet(closing, grace_s);
}

}  // namespace hpcai::cpu
