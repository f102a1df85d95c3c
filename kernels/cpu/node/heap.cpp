#include "heap.hpp"

#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>

#include "../fold/copy.hpp"
#include "../base/parallel.hpp"

namespace hpcai::cpu {
namespace {

void swap(unsigned char* a, unsigned char* b, std::size_t bytes) {
    parallel_for(bytes, 1, [=](std::size_t first, std::size_t length) {
        unsigned char held[4096];
        for (std::size_t at = first, end = first + length; at < end; at += sizeof held) {
            const std::size_t count = std::min(sizeof held, end - at);
            std::memcpy(held, a + at, count);
            std::memcpy(a + at, b + at, count);
            std::memcpy(b + at, held, count);
        }
    });
}

void copy_range(unsigned char* out, const unsigned char* x, Range bytes) {
    copy_past_cache(out + bytes.first, x + bytes.first, bytes.second - bytes.first);
}

// One window may be too short for the rank's threads, so they share all windows.
void gather_windows(const Work& work, std::ptrdiff_t stride) {
    const Range all = work.foreign();
    parallel_for(all.second - all.first, 1, [&](std::size_t first, std::size_t count) {
        work.for_each_run({all.first + first, all.first + first + count}, [&](const Run& run) {
            unsigned char* const mine = work.array() + run.offset;
            copy(mine, mine + (run.owner - work.rank) * stride, run.bytes);
        });
    });
}

}  // namespace

void Heap::add_block(std::int64_t id, void* base, std::size_t stride, int file) {
    blocks_.push_back({id, static_cast<unsigned char*>(base), stride, file});
}

void Heap::remove_block(std::int64_t id) {
    blocks_.erase(std::remove_if(blocks_.begin(), blocks_.end(),
                                 [&](const Block& block) { return block.id == id; }),
                  blocks_.end());
}

std::int64_t Heap::place_of(const void* x, std::size_t bytes) const {
    const auto* at = static_cast<const unsigned char*>(x);
    for (const Block& block : blocks_) {
        const unsigned char* mine = block.base + std::size_t(rank_) * block.stride;
        if (at >= mine && at + bytes <= mine + block.stride)
            return (block.id << kPlaceBits) | std::int64_t(at - mine);
    }
    return -1;
}

const Heap::Block& Heap::block_of(std::int64_t place) const {
    return *std::find_if(blocks_.begin(), blocks_.end(),
                         [&](const Block& block) { return block.id == place >> kPlaceBits; });
}

// Each rank reduces its own chunk from all ranks' arrays, and writes it to all of them or keeps it.
void Heap::run(const Work& work, std::int64_t place) {
    const std::ptrdiff_t stride = stride_of(place);
    for (int r = 0; r < work.ranks; ++r) arrays_[r] = work.array() + (r - rank_) * stride;
    if (work.kind == ALLREDUCE)
        return work.fold(arrays_.data(), work.ranks, arrays_.data(), work.elements(rank_));
    if (work.kind == REDUCE_SCATTER) {
        const auto [first, last] = work.part(rank_);
        for (int r = 0; r < work.ranks; ++r)
            arrays_[r] = static_cast<unsigned char*>(arrays_[r]) + first;
        void* result = work.result(first);
        return work.fold(&result, 1, arrays_.data(), {0, (last - first) / work.itemsize});
    }
    if (work.windows) return gather_windows(work, stride);
    // the root of a broadcast writes these bytes, while the others fetch the rest
    const Range pushed = work.part(work.root);
    for (int step = 1; step < work.ranks; ++step) {
        const int r = work.peer(step);
        auto* theirs = static_cast<unsigned char*>(arrays_[r]);
        if (work.kind == ALLTOALL) {
            const auto [from, to] = work.half_row(r);
            swap(work.array() + work.part(r).first + from, theirs + work.part(rank_).first + from,
                 to - from);
        } else if (work.kind == ALLGATHER) {
            copy_range(work.array(), theirs, work.part(r));
        } else if (rank_ == work.root) {
            copy_range(theirs, work.array(), pushed);
        } else if (r == work.root) {
            copy_range(work.array(), theirs, {0, pushed.first});
            copy_range(work.array(), theirs, {pushed.second, work.bytes()});
        }
    }
}

// Populating a private, writable mapping copies its pages. Threads that write beside the array
// meanwhile lose nothing.
bool Heap::unshare(const Work& work, std::int64_t place) const {
    const Block& block = block_of(place);
    const std::size_t page = sysconf(_SC_PAGESIZE);
    const std::size_t offset = work.array() - block.base;
    const std::size_t begin = offset / page * page;
    if (block.file < 0) return false;
    constexpr int kFlags = MAP_PRIVATE | MAP_FIXED | MAP_POPULATE | MAP_NORESERVE;
    const std::size_t length = offset + work.array_bytes() - begin;
    return mmap(block.base + begin, length, PROT_READ | PROT_WRITE, kFlags, block.file,
                off_t(begin)) != MAP_FAILED;
}

}  // namespace hpcai::cpu
