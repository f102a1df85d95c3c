#include "chain.hpp"

#include <algorithm>

#include "../base/parallel.hpp"

namespace hpcai::cpu {
namespace {

// bytes that a core passes through the chain in the time of a barrier
constexpr std::size_t kBarrierBytes = 4096;

bool is_short_sum(const Work& work) {
    return work.reduces() && work.bytes() <= kShort && work.lag == kNoLag;
}

// The longest segment that fits a tick beside its sums.
std::size_t room_of_thread(const Work& work) { return work.widens() ? kSegment / 4 : kSegment / 2; }

// Short segments take more barriers, and long ones keep the later domains waiting. The sum of both
// times is least at sqrt(threads * kBarrierBytes * bytes / hops).
std::size_t segment_bytes_for(const Work& work, int domains, const Ring& ring) {
    const std::size_t threads = ring.width();
    const std::size_t room = room_of_thread(work);
    const std::size_t longest =
        threads * (work.kind == ALLREDUCE ? std::min(room, ring.longest_segment) : room);
    const auto hops = std::size_t(domains - 1);
    const std::size_t shortest = threads * kBarrierBytes;
    std::size_t bytes = is_short_sum(work) ? kShort : shortest;
    while (bytes < longest && bytes * bytes * hops < shortest * work.array_bytes()) bytes *= 2;
    return std::min(bytes, (work.bytes() + kLine - 1) / kLine * kLine);
}

// Into how many equal segments to cut the work. None becomes too short for the rank's threads.
std::size_t equal_segments(const Work& work, std::size_t usual_bytes, const Ring& ring) {
    const auto count = [&](std::size_t longest) { return (work.bytes() + longest - 1) / longest; };
    const std::size_t most = work.bytes() / std::min(usual_bytes, kShortestParallel);
    return std::max(std::min(count(usual_bytes), most), count(ring.width() * room_of_thread(work)));
}

Range overlap(Range a, Range b) {
    const std::size_t from = std::max(a.first, b.first);
    return {from, std::max(from, std::min(a.second, b.second))};
}

// Call `use` with the bytes of a range before a gap, and with those after it.
template <class Use>
void around(Range range, Range gap, Use use) {
    for (const Range& side : {Range{0, gap.first}, Range{gap.second, range.second}})
        use(overlap(range, side));
}

// Call use(run) for some bytes of the work. One window may be too short for the rank's threads, so
// they share all windows. arrays: how many `use` reads.
template <class Use>
void in_array(const Work& work, Range range, const Use& use, int arrays = 1) {
    const std::size_t from = range.first;
    const std::size_t bytes = range.second - from;
    if (bytes == 0) return;
    if (!work.windows) return use(Run{Barrier::kNobody, from, from, bytes});
    parallel_sum(bytes, 1, arrays, [&](std::size_t first, std::size_t count) {
        work.for_each_run({from + first, from + first + count}, use);
    });
}

// The bytes of an all-gather or a broadcast that this rank has.
Range own_bytes(const Work& work) {
    return work.kind == BROADCAST ? work.sent_by(work.rank) : work.share(work.rank);
}

}  // namespace

void Chain::prepare(const Work& work) {
    position_ = int(std::find(neighbors().begin(), neighbors().end(), rank_) - neighbors().begin());
    in_turns_ = is_short_sum(work) && domains_.count() > 1;
    parts_ = in_turns_ ? domains_.smallest() : int(neighbors().size());
    segment_bytes_ = segment_bytes_for(work, domains_.count(), ring_);
    tick_bytes_ = segment_bytes_ * (work.widens() ? 3 : 2);
    writes_ = ring_.next(tick_bytes_);
}

void Chain::start(const Work& work) {
    prepare(work);
    tick(work, 0, 0);
}

// The last tick reads only the rings, so a rank may reuse its array as soon as it returns.
bool Chain::run(const Work& work, std::ptrdiff_t stride, bool has_started) {
    prepare(work);
    if (!has_started) {
        tick(work, stride, 0);
        if (!barrier_.pass()) return false;
    }
    const std::size_t segments = (work.bytes() + segment_bytes_ - 1) / segment_bytes_;
    const std::size_t last = segments - 1 + ticks_to_finish(work);
    for (std::size_t number = 1;; ++number) {
        reads_ = writes_;
        ring_.advance(tick_bytes_);
        writes_ = ring_.next(tick_bytes_);
        if (!tick(work, stride, number)) return false;
        if (number == last) return true;
        if (!barrier_.pass()) return false;
    }
}

// A sum enters only when a result is due, since later ones will follow it. An all-gather enters at
// once, while a message travels. The next call's opening barrier ends the last tick.
bool Chain::enqueue(const Work& work, std::ptrdiff_t stride) {
    prepare(work);
    Queue& queue = work.reduces() ? sums_ : gathers_;
    if (work.n > 0) {
        const Work& kept = queue.calls.emplace_back(work);
        const std::size_t count = equal_segments(work, segment_bytes_, ring_);
        for (std::size_t i = 0; i < count; ++i)
            queue.waiting.push_back({&kept, stride, cut(work.bytes(), kLine, int(count), int(i))});
    }
    segment_bytes_ = ring_.width() * kSegment / 2;  // where the sums begin, whatever the call
    const auto is_due = [&] {
        return queue.calls.size() > std::size_t(work.lag) || !gathers_.waiting.empty();
    };
    for (bool is_first = true; is_due(); is_first = false) {
        if (!is_first && !barrier_.pass()) return false;
        if (barrier_.advance) barrier_.advance();
        tick(queue);
    }
    return !is_drained() || barrier_.pass();  // other calls write the rings before their opening
}

// So many ticks after it has entered, a segment leaves the chain.
std::size_t Chain::ticks_to_finish(const Work& work) const {
    const int folds = work.reduces() ? delay(domains_.count() - 1) + 1 : 0;
    const bool relays = !work.reduces() || (work.kind == ALLREDUCE && domains_.count() > 1);
    return std::size_t(folds + relays + 1);
}

bool Chain::tick(const Work& work, std::ptrdiff_t stride, std::size_t number) {
    return steps(work, [&](std::size_t age) {
        if (age > number) return Segment{};
        const std::size_t from = (number - age) * segment_bytes_;
        return Segment{&work, stride, overlap({from, from + segment_bytes_}, {0, work.bytes()})};
    });
}

void Chain::tick(Queue& queue) {
    int third = 0;
    while (third == sums_.last_third || third == gathers_.last_third) ++third;
    reads_ = std::max(0, queue.last_third) * ring_.width() * kSegment;
    writes_ = third * ring_.width() * kSegment;
    queue.last_third = third;

    const Work& oldest = queue.calls.front();
    queue.entered.resize(ticks_to_finish(oldest));
    queue.entered.push_front(queue.waiting.empty() ? Segment{} : queue.waiting.front());
    if (!queue.waiting.empty()) queue.waiting.pop_front();
    steps(oldest, [&](std::size_t age) { return queue.entered[age]; });
    if (queue.entered.back().bytes.second == oldest.bytes()) queue.calls.pop_front();
    queue.entered.pop_back();
}

// The steps of one tick. segment(age): the one that entered the chain so many ticks ago.
template <class ByAge>
bool Chain::steps(const Work& work, const ByAge& segment) {
    if (!work.reduces()) {
        put(segment(0));
        relay(segment(1));
        get(segment(2), relayed(reads_));
        return true;
    }
    const int last = domains_.count() - 1;
    const int finished = delay(last) + 2;
    put(segment(delay(domain())));
    if (!fold(segment(delay(domain()) + 1))) return false;
    // A relay serves only bytes that several ranks read from another domain.
    if (work.kind == REDUCE_SCATTER || domain() == last || neighbors().size() == 1) {
        get(segment(finished), sums(last, reads_));
    } else {
        relay(segment(finished));
        get(segment(finished + 1), relayed(reads_));
    }
    return true;
}

void Chain::put(const Segment& segment) const {
    if (segment.is_empty() || segment.stride) return;
    const Work& work = *segment.work;
    unsigned char* const staged = ring_.of(rank_) + writes_;
    const auto copy_in = [&](Range range) {
        in_array(work, range, [&](const Run& run) {
            copy(staged + (run.at - segment.bytes.first), work.input(run.offset), run.bytes);
        });
    };
    if (work.reduces()) return around(segment.bytes, part_of(segment.bytes), copy_in);
    copy_in(overlap(segment.bytes, own_bytes(work)));
}

bool Chain::fold(const Segment& segment) {
    if (segment.is_empty()) return true;
    const Work& work = *segment.work;
    const Range part = part_of(segment.bytes);
    if (in_turns_ && !barrier_.await_turn(part.first < part.second)) return false;
    const bool is_last = domain() == domains_.count() - 1;
    const auto fold_run = [&](const Run& run) {
        const std::size_t offset = run.at - segment.bytes.first;
        const std::size_t partial_offset = work.widens() ? 2 * offset : offset;
        const void* operands[kMaxRanks + 1];
        int count = 0;
        if (domain() > 0)
            operands[count++] = sums(domain() - 1, in_turns_ ? writes_ : reads_) + partial_offset;
        for (const int r : neighbors())
            operands[count++] = r == rank_ ? work.input(run.offset) : input(segment, r, run);
        unsigned char* const out = sums(domain(), writes_) + (is_last ? offset : partial_offset);
        work.fold_link(out, operands, count, run.bytes / work.itemsize, domain() == 0, is_last);
    };
    in_array(work, part, fold_run, int(neighbors().size()));
    return true;
}

void Chain::relay(const Segment& segment) const {
    if (segment.is_empty()) return;
    const Work& work = *segment.work;
    const Range part = part_of(segment.bytes);
    const auto copy_in = [&](const Run& run) {
        const std::size_t offset = run.at - segment.bytes.first;
        const unsigned char* const source = work.reduces()
                                                ? sums(domains_.count() - 1, reads_) + offset
                                                : input(segment, run.owner, run);
        copy(relayed(writes_) + offset, source, run.bytes);
    };
    if (work.reduces() || work.windows) return in_array(work, part, copy_in);
    work.for_each_run(part, copy_in);
}

void Chain::get(const Segment& segment, const unsigned char* finished) const {
    if (segment.is_empty()) return;
    const Work& work = *segment.work;
    const auto copy_out = [&](Range range) {
        in_array(work, range, [&](const Run& run) {
            copy(work.result(run.offset), finished + (run.at - segment.bytes.first), run.bytes);
        });
    };
    if (work.kind == REDUCE_SCATTER) return copy_out(overlap(segment.bytes, work.share(rank_)));
    if (work.kind == ALLREDUCE || !work.is_in_place()) return copy_out(segment.bytes);
    around(segment.bytes, own_bytes(work), copy_out);
}

// The bytes that this rank folds or relays. Parts are whole cache lines, so few ranks share a short
// segment.
Range Chain::part_of(Range segment) const {
    const std::size_t lines = (segment.second - segment.first + kLine - 1) / kLine;
    const auto [from, to] = chunk(lines, parts_, position_);
    return {std::min(segment.first + from * kLine, segment.second),
            std::min(segment.first + to * kLine, segment.second)};
}

// Where a rank has a run of its array, which belongs to the segment of the previous tick.
const unsigned char* Chain::input(const Segment& segment, int rank, const Run& run) const {
    if (segment.stride) return segment.work->input(run.offset) + (rank - rank_) * segment.stride;
    return ring_.of(rank) + reads_ + (run.at - segment.bytes.first);
}

// A domain keeps its sums in the ring of its first rank, and relayed bytes in that of its last.
unsigned char* Chain::sums(int domain, std::size_t tick_offset) const {
    return ring_.of(domains_.ranks[domain].front()) + tick_offset + segment_bytes_;
}

unsigned char* Chain::relayed(std::size_t tick_offset) const {
    return ring_.of(neighbors().back()) + tick_offset + segment_bytes_;
}

}  // namespace hpcai::cpu
