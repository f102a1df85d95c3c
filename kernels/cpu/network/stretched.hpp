// A routine for uneven parts, whose counts are arguments (hpcai/comm/algorithms/uneven.py). Its
// schedule was made for parts of one byte, and is stretched to the counts of each call.
#pragma once
#include <algorithm>
#include <array>

#include "executor.hpp"

namespace hpcai::cpu {

using Indexes = std::vector<std::int64_t>;

// As `Stretch` there. All indexes, and the offsets of pieces, are into a call's counts.
struct Stretch {
    std::array<Indexes, kBuffers> parts;
    Indexes totals;
    std::int64_t scratch_start, short_bytes, max_bytes;
};

class StretchedRoutine {
public:
    StretchedRoutine(std::shared_ptr<const Routine> unit, Stretch stretch)
        : unit_(std::move(unit)), stretch_(std::move(stretch)), stretched_(*unit_) {}

    // The rows of the result.
    std::int64_t rows(const std::int64_t* counts) const {
        std::int64_t sum = 0;
        for (const std::int64_t index : stretch_.parts[0]) sum += counts[index];
        return sum;
    }

    // The routine for these counts, valid until the next call; null if a buffer is too long.
    const Routine* for_counts(const std::int64_t* counts, std::int64_t row_bytes) {
        for (int buffer = 0; buffer < kBuffers; ++buffer) {
            Indexes& bounds = bounds_[buffer];
            bounds.assign(1, 0);
            for (const std::int64_t index : stretch_.parts[buffer])
                bounds.push_back(bounds.back() + counts[index] * row_bytes);
            if (bounds.back() > stretch_.max_bytes) return nullptr;
        }
        stretched_.scratch_bytes = std::size_t(stretch_.scratch_start + bounds_[kScratch].back());
        stretched_.pieces = unit_->pieces;
        for (Piece& piece : stretched_.pieces) {
            const std::int64_t stop = offset(piece.buffer, piece.start + piece.nbytes);
            piece.offset = counts[piece.offset] * row_bytes;
            piece.start = offset(piece.buffer, piece.start);
            piece.nbytes = stop - piece.start;
        }
        std::int64_t longest = 0;
        for (const std::int64_t index : stretch_.totals)
            longest = std::max(longest, counts[index] * row_bytes);
        stretch_steps(longest);
        return &stretched_;
    }

private:
    static constexpr int kScratch = 1;

    // Empty messages are dropped, as the Builder drops them. longest: the node's longest source.
    void stretch_steps(std::int64_t longest) {
        bool is_empty[kMaxInFlight] = {};
        stretched_.steps.clear();
        for (Step step : unit_->steps) {
            const std::int64_t stop = place(step.place + step.nbytes);
            step.place = place(step.place);
            step.left = place(step.left);
            step.nbytes = stop - step.place;
            const bool is_message = step.action == SEND || step.action == RECEIVE;
            if (is_message) is_empty[step.slot] = step.nbytes == 0;
            if ((is_message || step.action == WAIT) && is_empty[step.slot]) continue;
            if (step.action == FETCH) {
                step.right = longest;
                step.kind = longest <= stretch_.short_bytes;
            }
            stretched_.steps.push_back(step);
        }
    }

    std::int64_t offset(std::int64_t buffer, std::int64_t unit) const {
        const std::int64_t start = buffer == kScratch ? stretch_.scratch_start : 0;
        return unit < start ? unit : start + bounds_[buffer][unit - start];
    }

    std::int64_t place(std::int64_t unit) const {
        const std::int64_t buffer = unit >> kOffsetBits;
        const std::int64_t first = buffer << kOffsetBits;
        return first + offset(buffer, unit - first);
    }

    const std::shared_ptr<const Routine> unit_;
    const Stretch stretch_;
    Routine stretched_;
    std::array<Indexes, kBuffers> bounds_;
};

}  // namespace hpcai::cpu
