// Random bits as a function of a counter, so that any lane computes any of them in any order
// (Salmon et al., SC 2011, doi:10.1145/2063384.2063405): the 32-bit mixer of Wellons,
// https://nullprogram.com/blog/2018/07/31/, with a key.
#pragma once
#include "hpcai/target.hpp"

namespace hpcai {

HPCAI_TILE std::uint32_t random_bits(std::uint32_t key, std::uint32_t counter) {
    std::uint32_t x = counter ^ key;
    x ^= x >> 16;
    x *= 0x7feb352du;
    x ^= x >> 15;
    x *= 0x846ca68bu;
    x ^= x >> 16;
    return x;
}

// Dropout's generator, as in hpcai/ops/sequence.py: the finalizer of SplitMix64 (Steele, Lea &
// Flood, OOPSLA 2014).
HPCAI_TILE std::uint32_t splitmix_bits(std::uint64_t key, std::uint64_t number) {
    std::uint64_t x = key + number * 0x9e3779b97f4a7c15u;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9u;
    x = (x ^ x >> 27) * 0x94d049bb133111ebu;
    return std::uint32_t((x ^ x >> 31) >> 32);
}

}  // namespace hpcai
