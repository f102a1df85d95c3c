// Copies of long arrays whose speed does not depend on the arrays' page offsets. They take the
// rank's threads.
#pragma once

#include <cstddef>

namespace hpcai::cpu {

// How `copy` moves bytes on this processor.
enum class CopyMethod {
    MEMCPY,   // as the C library chooses
    VECTORS,  // AMD before Zen 5
    STRING,   // AMD since Zen 5: `rep movsb`, which overwrites a cache line without fetching it
};
CopyMethod copy_method();

// Copy bytes that will soon be read again, like memcpy.
void copy(void* out, const void* x, std::size_t bytes);

// Copy an array that will mostly not stay in the cache. On AMD's processors long copies bypass the
// cache.
void copy_past_cache(void* out, const void* x, std::size_t bytes);

}  // namespace hpcai::cpu
