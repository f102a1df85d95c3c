// Ring buffers in shared memory. The ring all-reduce is in hpcai/comm/algorithms/ring.py.
#include "ring.hpp"

#include <algorithm>
#include <cstring>

#include "../base/parallel.hpp"

namespace hpcai::cpu {
namespace {

// Prefetch cache lines for writing.
inline void prefetch_for_write(const unsigned char* x, std::size_t bytes) {
    for (std::size_t at = 0; at < bytes; at += 64) {
#if defined(__x86_64__)
        asm volatile("prefetchw %0" : : "m"(x[at]));
#else
        __builtin_prefetch(x + at, 1);
#endif
    }
}

// Bytes of a segment that one of two ranks reads while the other writes the next. String copies are
// so fast that the barriers between shorter segments took a fifth of the time.
std::size_t one_way_bytes() { return copy_method() == CopyMethod::STRING ? 64 << 10 : 16 << 10; }

constexpr std::size_t kClaim = 1024;  // bytes that are claimed ahead

// Call read(from, to) for pieces of x, whose cache lines this core claims ahead.
template <class Read>
void read_claiming(const unsigned char* x, std::size_t bytes, const Read& read) {
    parallel_for(bytes, 1, [=](std::size_t at, std::size_t count) {
        const std::size_t end = at + count;
        prefetch_for_write(x + at, std::min(kClaim, count));
        for (; at + 2 * kClaim <= end; at += kClaim) {
            prefetch_for_write(x + at + kClaim, kClaim);
            read(at, at + kClaim);
        }
        if (at + kClaim < end) prefetch_for_write(x + at + kClaim, end - at - kClaim);
        read(at, end);
    });
}

void copy_claiming(unsigned char* out, const unsigned char* x, std::size_t bytes) {
    read_claiming(x, bytes, [=](std::size_t from, std::size_t to) {
        std::memcpy(out + from, x + from, to - from);
    });
}

// Call body(rank) for all ranks, for each of which it copies so many bytes. With more ranks than
// threads the copies are too short to share, so each thread takes some ranks.
template <class Body>
__attribute__((always_inline)) inline void for_each_rank(int ranks, std::size_t bytes,
                                                         const Body& body) {
    if (ranks <= 2 || ranks < thread_count) {
        for (int r = 0; r < ranks; ++r) body(r);
        return;
    }
    parallel_for(ranks, bytes, [body](std::size_t first, std::size_t count) {
        for (std::size_t r = first; r < first + count; ++r) body(int(r));
    });
}

// Call use(run) for some bytes of the array: once, or for each array of a list that has some.
template <class Use>
void in_array(const Work& work, Range bytes, const Use& use) {
    if (work.is_list()) return work.for_each_run(bytes, use);
    use(Run{Barrier::kNobody, bytes.first, bytes.first, bytes.second - bytes.first});
}

// bytes that are copied one way before the other way has its turn
constexpr std::size_t kTurn = 512;

// out = theirs and segment = x, in turn: the lines that another core must give up travel while this
// core copies its own.
void copy_both_ways(unsigned char* out, const unsigned char* theirs, std::size_t incoming,
                    unsigned char* segment, const unsigned char* x, std::size_t outgoing) {
    prefetch_for_write(theirs, std::min(kTurn, incoming));
    for (std::size_t at = 0; at < std::max(incoming, outgoing); at += kTurn) {
        if (at + kTurn < incoming)
            prefetch_for_write(theirs + at + kTurn, std::min(kTurn, incoming - at - kTurn));
        if (at < outgoing) std::memcpy(segment + at, x + at, std::min(kTurn, outgoing - at));
        if (at < incoming) std::memcpy(out + at, theirs + at, std::min(kTurn, incoming - at));
    }
}

}  // namespace

void Ring::widen(void* memory, std::size_t width) {
    rings_ = static_cast<Slot*>(memory)->ring;
    stride_ = width * sizeof(Slot);
    width_ = width;
    both_ways = false;
}

bool Ring::run(const Work& work, bool has_first) {
    // as the loop below, in fewer instructions
    if (has_first && is_short(work)) {
        auto array = arrays_.begin();
        for (const int r : domains_.order)
            *array++ = r == rank_ ? work.input() : segment(r, work.bytes());
        fold_segments(work, work.result(), work.bytes());
        advance(work.bytes());
        return true;
    }
    if (work.kind == ALLGATHER && both_ways && size_ == 2) return gather_both_ways(work, has_first);
    const std::size_t end = total_bytes(work);
    for (std::size_t at = 0; at < end; at += step(work)) {
        if (at > 0 || !has_first) {
            put(work, at);
            if (!barrier_.pass()) return false;
        }
        if (work.reduces())
            reduce(work, at);
        else
            copy_out(work, at);
        advance(segment_bytes(work, at));
    }
    return true;
}

std::size_t Ring::step(const Fetch& fetch) const {
    return std::min(fetch.longest, width_ * (size_ > 2 ? kSegment : one_way_bytes()));
}

// The bytes of a rank's offer that a round passes. Ranks begin at different places, or one reader
// would get all data of a round.
Range Ring::window(const Fetch& fetch, int rank, std::size_t round) const {
    const std::size_t length = step(fetch);
    if (length == fetch.longest) return {0, length};
    const std::size_t rounds = (fetch.longest + length - 1) / length;
    const std::size_t from = (round + rounds * unsigned(rank) / unsigned(size_)) % rounds * length;
    return {from, from + length};
}

void Ring::put(const Fetch& fetch, std::size_t round) {
    const auto [from, to] = window(fetch, rank_, round);
    if (from < fetch.offer_bytes && !fetch.is_the_reader())
        copy(segment(rank_, step(fetch)), fetch.offer + from,
             std::min(to, fetch.offer_bytes) - from);
}

bool Ring::run(const Fetch& fetch) {
    const std::size_t length = step(fetch);
    for (std::size_t round = 0; round * length < fetch.longest; ++round) {
        if (round > 0) {
            put(fetch, round);
            if (!barrier_.pass()) return false;
        }
        for (const Piece& piece : fetch) {
            const int r = int(piece.rank);
            const auto offset = std::size_t(piece.offset);
            const auto [first, last] = window(fetch, r, round);
            const std::size_t from = std::max(first, offset);
            const std::size_t to = std::min(last, offset + std::size_t(piece.nbytes));
            if (from >= to) continue;
            unsigned char* const target = fetch.target(piece) + (from - offset);
            if (r == rank_)
                copy(target, fetch.offer + from, to - from);
            else if (claims_)
                copy_claiming(target, segment(r, length) + (from - first), to - from);
            else
                copy(target, segment(r, length) + (from - first), to - from);
        }
        advance(length);
    }
    return true;
}

// An all-gather of two ranks: each copies the other's segment and its own next one at the same
// time.
bool Ring::gather_both_ways(const Work& work, bool has_first) {
    if (!has_first) {
        put(work, 0);
        if (!barrier_.pass()) return false;
    }
    const auto [mine, mine_end] = work.part(rank_);
    const auto [theirs, theirs_end] = work.part(1 - rank_);
    const std::size_t end = total_bytes(work);
    const std::size_t length = step(work);
    for (std::size_t at = 0, next = length; at < end; at = next, next += length) {
        const std::size_t bytes = segment_bytes(work, at);
        const std::size_t incoming = theirs_end - std::min(theirs + at, theirs_end);
        const std::size_t outgoing = mine_end - std::min(mine + next, mine_end);
        const unsigned char* segment_here = segment(1 - rank_, bytes);
        advance(bytes);
        unsigned char* segment_next =
            next < end ? segment(rank_, segment_bytes(work, next)) : nullptr;
        work.keep({mine + at, std::min(mine + next, mine_end)});
        copy_both_ways(work.result(theirs + at), segment_here, std::min(length, incoming),
                       segment_next, work.input(mine + next), std::min(length, outgoing));
        if (next < end && !barrier_.pass()) return false;
    }
    return true;
}

// The bytes of a segment (for each other rank, if each gets different data). Short segments let one
// of two ranks copy in while the other copies out; with more ranks the barriers between segments
// cost more than that saves.
std::size_t Ring::step_of_thread(const Work& work) const {
    if (size_ == 2 && work.owners == 1 && work.scatters()) return one_way_bytes();
    if (work.scatters()) return kSegment / unsigned(size_) / kLine * kLine;
    if (work.kind == ALLREDUCE) return longest_segment;
    if (size_ > 2) return kSegment;
    if (work.kind == BROADCAST) return kSegment / 4;
    return work.kind == ALLGATHER && both_ways ? kSegment / 2 : kSegment;
}

// The bytes that go through a ring in all (for each other rank, if each gets different data).
std::size_t Ring::total_bytes(const Work& work) const {
    if (!work.scatters() && work.kind != ALLGATHER) return work.bytes();
    return work.longest_part();
}

std::size_t Ring::segment_bytes(const Work& work, std::size_t at) const {
    return std::min(step(work), total_bytes(work) - at) * (work.scatters() ? unsigned(size_) : 1u);
}

// The next segment's offset in each ring: after the previous segment, which other ranks may still
// read, else at the ring's start. Writing lines that are in another core's L1 cache is slow, so
// short segments go round the ring too, but in a wide ring only as far as one cache holds.
std::size_t Ring::next(std::size_t bytes) const {
    const std::size_t begin =
        (ring_end_ + kSegmentAlignment - 1) / kSegmentAlignment * kSegmentAlignment;
    return begin + bytes <= kRing || bytes > ring_begin_ ? begin : 0;
}

// A rank's next segment. With two ranks, each writes its own segments where it has read the other's
// in the lap before. So a line crosses between the cores once for each message,
// instead of being read by one core and taken back by the other.
unsigned char* Ring::segment(int rank, std::size_t bytes) const {
    const std::size_t begin = next(bytes);
    const bool swapped = size_ == 2 && swapped_ != (begin == 0 && ring_end_ > 0);
    return of(swapped ? 1 - rank : rank) + begin;
}

// Called on all ranks after they have read a segment. A rank that writes the segment after next has
// passed a barrier after all ranks had read this segment.
void Ring::advance(std::size_t bytes) {
    const std::size_t begin = next(bytes);
    if (begin == 0 && ring_end_ > 0) swapped_ = !swapped_;
    ring_begin_ = begin;
    ring_end_ = begin + bytes;
}

// Fold arrays_, in which the other ranks' entries are segments.
void Ring::fold_segments(const Work& work, void* out, std::size_t bytes) const {
    // of the types that can be folded, all sizes are powers of two
    const int shift = __builtin_ctzl(work.itemsize);
    const auto fold = [&](std::size_t from, std::size_t to) {
        work.fold(&out, 1, arrays_.data(), {from >> shift, to >> shift});
    };
    if (!claims_) return fold(0, bytes);
    read_claiming(static_cast<const unsigned char*>(arrays_[1 - rank_]), bytes, fold);
}

void Ring::put(const Work& work, std::size_t at) {
    if (is_short(work)) return copy(segment(rank_, work.bytes()), work.input(), work.bytes());
    const std::size_t bytes = segment_bytes(work, at);
    const std::size_t bytes_per_rank = bytes / unsigned(size_);
    unsigned char* mine = segment(rank_, bytes);
    if (work.scatters()) {
        return for_each_rank(size_, bytes_per_rank, [=, &work](int r) {
            if (auto [from, to] = work.part(r); r != rank_ && from + at < to)
                copy(mine + r * bytes_per_rank, work.input(from + at),
                     std::min(bytes_per_rank, to - from - at));
        });
    }
    auto [from, to] = work.sent_by(rank_);
    from = std::min(from + at, to);
    to = std::min(from + step(work), to);
    in_array(work, {from, to}, [&, first = from](const Run& run) {
        copy(mine + (run.at - first), work.input(run.offset), run.bytes);
    });
}

// Copy this rank's data from the other ranks' segments, and from its own source.
void Ring::copy_out(const Work& work, std::size_t at) {
    const std::size_t bytes = segment_bytes(work, at);
    const std::size_t bytes_per_rank = bytes / unsigned(size_);
    for_each_rank(size_, work.kind == ALLTOALL ? bytes_per_rank : 0, [=, &work](int ahead) {
        const int r = work.peer(ahead);
        auto [from, to] = work.kind == ALLTOALL ? work.part(r) : work.sent_by(r);
        if (from + at >= to) return;
        const std::size_t count = std::min(step(work), to - from - at);
        if (r == rank_) return work.keep({from + at, from + at + count});
        const unsigned char* theirs =
            segment(r, bytes) + (work.kind == ALLTOALL ? rank_ * bytes_per_rank : 0);
        if (claims_)
            copy_claiming(work.result(from + at), theirs, count);
        else
            copy(work.result(from + at), theirs, count);
    });
}

// Each rank folds all that it gets: the whole segment of an all-reduce.
void Ring::reduce(const Work& work, std::size_t at) {
    const std::size_t bytes = segment_bytes(work, at);
    const std::size_t offset = work.scatters() ? rank_ * (bytes / unsigned(size_)) : 0;
    const auto [first, last] = work.scatters() ? work.part(rank_) : Range{0, work.bytes()};
    if (first + at >= last) return;
    const std::size_t from = first + at;
    in_array(work, {from, std::min(from + step(work), last)}, [&](const Run& run) {
        const std::size_t in_segment = offset + (run.at - from);
        auto array = arrays_.begin();
        for (const int r : domains_.order)
            *array++ = r == rank_ ? work.input(run.offset) : segment(r, bytes) + in_segment;
        fold_segments(work, work.result(run.offset), run.bytes);
    });
}

}  // namespace hpcai::cpu
