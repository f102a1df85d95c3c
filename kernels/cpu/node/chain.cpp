#include "chain.hpp"

#include <algorithm>

namespace hpcai::cpu {
namespace {

// bytes that a core passes through the chain in the time of a barrier
constexpr std::size_t kBarrierBytes = 4096;

bool is_short_sum(const Work& work) { return work.reduces() && work.bytes() <= kShort; }

// Short segments take more barriers, and long ones keep the later domains waiting. The sum of both
// times is least at sqrt(threads * kBarrierBytes * bytes / hops).
std::size_t segment_bytes_for(const Work& work, int domains, const Ring& ring) {
    const std::size_t threads = ring.width();
    const std::size_t room = work.widens() ? kSegment / 4 : kSegment / 2;
    const std::size_t longest =
        threads * (work.kind == ALLREDUCE ? std::min(room, ring.longest_segment) : room);
    const auto hops = std::size_t(domains - 1);
    const std::size_t shortest = threads * kBarrierBytes;
    std::size_t bytes = is_short_sum(work) ? kShort : shortest;
    while (bytes < longest && bytes * bytes * hops < shortest * work.bytes()) bytes *= 2;
    return std::min(bytes, (work.bytes() + kLine - 1) / kLine * kLine);
}

Range overlap(Range a, Range b) {
    const std::size_t from = std::max(a.first, b.first);
    return {from, std::max(from, std::min(a.second, b.second))};
}

// Call `use` with the bytes of a range before a gap, and with those after it.
template <class Use>
void around(Range range, Range gap, Use use) {
    for (const Range& side : {Range{0, gap.first}, Range{gap.second, range.second}})
        if (const auto [from, to] = overlap(range, side); from < to) use(from, to);
}

}  // namespace

void Chain::prepare(const Work& work, std::ptrdiff_t stride) {
    position_ = int(std::find(neighbors().begin(), neighbors().end(), rank_) - neighbors().begin());
    in_turns_ = is_short_sum(work) && domains_.count() > 1;
    parts_ = in_turns_ ? domains_.smallest() : int(neighbors().size());
    stride_ = stride;
    segment_bytes_ = segment_bytes_for(work, domains_.count(), ring_);
    tick_bytes_ = segment_bytes_ * (work.widens() ? 3 : 2);
    writes_ = ring_.next(tick_bytes_);
}

void Chain::start(const Work& work) {
    prepare(work, 0);
    tick(work, 0);
}

// The last tick reads only the rings, so a rank may reuse its array as soon as it returns.
bool Chain::run(const Work& work, std::ptrdiff_t stride, bool has_started) {
    prepare(work, stride);
    if (!has_started) {
        tick(work, 0);
        if (!barrier_.pass()) return false;
    }
    const std::size_t segments = (work.bytes() + segment_bytes_ - 1) / segment_bytes_;
    const int folds = work.reduces() ? delay(domains_.count() - 1) + 1 : 0;
    const bool relays = !work.reduces() || (work.kind == ALLREDUCE && domains_.count() > 1);
    const std::size_t last = segments + folds + relays;
    for (std::size_t number = 1;; ++number) {
        reads_ = writes_;
        ring_.advance(tick_bytes_);
        writes_ = ring_.next(tick_bytes_);
        if (!tick(work, number)) return false;
        if (number == last) return true;
        if (!barrier_.pass()) return false;
    }
}

bool Chain::tick(const Work& work, std::size_t number) {
    // The segment that entered the chain so many ticks ago; empty if there is none.
    const auto segment = [&](std::size_t age) {
        if (age > number) return Range{};
        const std::size_t from = (number - age) * segment_bytes_;
        return overlap({from, from + segment_bytes_}, {0, work.bytes()});
    };
    if (!work.reduces()) {
        put(work, segment(0));
        relay(work, segment(1));
        get(work, segment(2), relayed(reads_));
        return true;
    }
    const int last = domains_.count() - 1;
    const int finished = delay(last) + 2;
    put(work, segment(delay(domain())));
    if (!fold(work, segment(delay(domain()) + 1))) return false;
    // A relay serves only bytes that several ranks read from another domain.
    if (work.kind == REDUCE_SCATTER || domain() == last || neighbors().size() == 1) {
        get(work, segment(finished), sums(last, reads_));
    } else {
        relay(work, segment(finished));
        get(work, segment(finished + 1), relayed(reads_));
    }
    return true;
}

void Chain::put(const Work& work, Range segment) const {
    if (stride_) return;
    const auto copy_in = [&](std::size_t from, std::size_t to) {
        copy(ring_.of(rank_) + writes_ + (from - segment.first), work.x + from, to - from);
    };
    if (work.reduces()) return around(segment, part_of(segment), copy_in);
    if (const auto [from, to] = overlap(segment, work.sent_by(rank_)); from < to) copy_in(from, to);
}

bool Chain::fold(const Work& work, Range segment) {
    const auto [from, to] = part_of(segment);
    if (in_turns_ && segment.first < segment.second && !barrier_.await_turn(from < to))
        return false;
    if (from == to) return true;
    const bool is_last = domain() == domains_.count() - 1;
    const std::size_t offset = from - segment.first;
    const std::size_t partial_offset = work.widens() ? 2 * offset : offset;
    int count = 0;
    if (domain() > 0)
        operands_[count++] = sums(domain() - 1, in_turns_ ? writes_ : reads_) + partial_offset;
    for (const int r : neighbors())
        operands_[count++] = r == rank_ ? work.x + from : input(work, r, segment, from);
    unsigned char* const out = sums(domain(), writes_) + (is_last ? offset : partial_offset);
    work.fold_link(out, operands_.data(), count, (to - from) / work.itemsize, domain() == 0,
                   is_last);
    return true;
}

void Chain::relay(const Work& work, Range segment) const {
    const Range part = part_of(segment);
    for (std::size_t at = part.first, to; at < part.second; at = to) {
        const unsigned char* source;
        if (work.reduces()) {
            source = sums(domains_.count() - 1, reads_) + (at - segment.first);
            to = part.second;
        } else {
            const int r = work.kind == BROADCAST ? work.root : work.owner_of(at / work.itemsize);
            source = input(work, r, segment, at);
            to = std::min(part.second, work.sent_by(r).second);
        }
        copy(relayed(writes_) + (at - segment.first), source, to - at);
    }
}

void Chain::get(const Work& work, Range segment, const unsigned char* finished) const {
    const auto copy_out = [&](std::size_t from, std::size_t to) {
        copy(work.result(from), finished + (from - segment.first), to - from);
    };
    if (!work.reduces()) return around(segment, work.sent_by(rank_), copy_out);
    const auto [from, to] = work.kind == ALLREDUCE ? segment : overlap(segment, work.part(rank_));
    if (from < to) copy_out(from, to);
}

// The bytes that this rank folds or relays. Parts are whole cache lines, so few ranks share a short
// segment.
Range Chain::part_of(Range segment) const {
    const std::size_t lines = (segment.second - segment.first + kLine - 1) / kLine;
    const auto [from, to] = chunk(lines, parts_, position_);
    return {std::min(segment.first + from * kLine, segment.second),
            std::min(segment.first + to * kLine, segment.second)};
}

// Where a rank has byte `at` of its array, which belongs to the segment of the previous tick.
const unsigned char* Chain::input(const Work& work, int rank, Range segment, std::size_t at) const {
    if (stride_) return work.x + (rank - rank_) * stride_ + at;
    return ring_.of(rank) + reads_ + (at - segment.first);
}

// A domain keeps its sums in the ring of its first rank, and relayed bytes in that of its last.
unsigned char* Chain::sums(int domain, std::size_t tick_offset) const {
    return ring_.of(domains_.ranks[domain].front()) + tick_offset + segment_bytes_;
}

unsigned char* Chain::relayed(std::size_t tick_offset) const {
    return ring_.of(neighbors().back()) + tick_offset + segment_bytes_;
}

}  // namespace hpcai::cpu
