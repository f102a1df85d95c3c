// The symmetric heap: blocks of shared memory with a part for each rank. Collectives on its arrays
// copy nothing.
#pragma once
#include <vector>

#include "work.hpp"

namespace hpcai::cpu {

// a `place` is a block's id << 40 | an offset, so arrays have fewer than 2**40 bytes
constexpr int kPlaceBits = 40;

class Heap {
public:
    Heap(int rank, int size) : rank_(rank), arrays_(size) {}

    // Rank r's part begins at base + r * stride. Ids are equal on all ranks. file: a descriptor of
    // the file that is mapped at `base`, which stays open as long as the block is here; -1 if the
    // ranks are threads.
    void add_block(std::int64_t id, void* base, std::size_t stride, int file);
    void remove_block(std::int64_t id);

    // The heap address (`place`) of this rank's array; -1 if the array is private.
    std::int64_t place_of(const void* x, std::size_t bytes) const;
    // The bytes from one rank's array at this heap address to the next rank's.
    std::ptrdiff_t stride_of(std::int64_t place) const {
        return std::ptrdiff_t(block_of(place).stride);
    }
    // Do this rank's part of the work, in all ranks' arrays at this heap address.
    void run(const Work& work, std::int64_t place);
    // Make the pages of this rank's array private, with their values and addresses, so that other
    // ranks cannot change them any more. False if that is impossible.
    bool unshare(const Work& work, std::int64_t place) const;

private:
    struct Block {
        std::int64_t id;
        unsigned char* base;
        std::size_t stride;
        int file;
    };
    const Block& block_of(std::int64_t place) const;

    const int rank_;
    std::vector<Block> blocks_;
    std::vector<void*> arrays_;  // one of each rank
};

}  // namespace hpcai::cpu
