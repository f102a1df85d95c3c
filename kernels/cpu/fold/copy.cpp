#include "copy.hpp"

#include <algorithm>
#include <cstdint>
#include <cstring>

#if defined(__x86_64__)
#include <cpuid.h>
#include <immintrin.h>
#endif

#include "../base/parallel.hpp"

namespace hpcai::cpu {
namespace {

CopyMethod method_of_processor() {
#if defined(__x86_64__)
    constexpr unsigned kZen5 = 0x1a;
    unsigned eax = 0, ebx, ecx, edx;
    __get_cpuid(1, &eax, &ebx, &ecx, &edx);
    const unsigned family = (eax >> 8 & 0xf) + (eax >> 20 & 0xff);
    __builtin_cpu_init();
    if (__builtin_cpu_is("amd")) return family < kZen5 ? CopyMethod::VECTORS : CopyMethod::STRING;
#endif
    return CopyMethod::MEMCPY;
}

const CopyMethod kMethod = method_of_processor();

// glibc copies long arrays by `rep movsb`. On AMD's Zen 3 that is twenty times slower if the
// target's page offset is up to 16 bytes after the source's (glibc's bug 30994). Pieces of this
// many bytes are copied by vectors.
constexpr std::size_t kPiece = 2048;

// bytes from which a non-temporal copy was faster than memcpy
constexpr std::size_t kLong = 8 << 20;

#if defined(__x86_64__)
void stream(unsigned char* out, const unsigned char* x, std::size_t bytes) {
    for (std::size_t at = 0; at < bytes; at += 64) {
        _mm_prefetch(reinterpret_cast<const char*>(x + at + 1024), _MM_HINT_NTA);
        for (std::size_t k = 0; k < 64; k += 16)
            _mm_stream_si128(reinterpret_cast<__m128i*>(out + at + k),
                             _mm_loadu_si128(reinterpret_cast<const __m128i*>(x + at + k)));
    }
    _mm_sfence();
}
#endif

// This fills a ring up to twice as fast as vector stores do, which first fetch
// each line from the core that read it. memcpy would not do: newer glibc never chooses the
// instruction on AMD's processors. Sanitizers cannot see into assembly, so they get memcpy.
void copy_string(unsigned char* out, const unsigned char* x, std::size_t bytes) {
#if defined(__x86_64__) && !defined(__SANITIZE_ADDRESS__) && !defined(__SANITIZE_THREAD__)
    asm volatile("rep movsb" : "+D"(out), "+S"(x), "+c"(bytes) : : "memory");
#else
    std::memcpy(out, x, bytes);
#endif
}

}  // namespace

CopyMethod copy_method() { return kMethod; }

void copy(void* out, const void* x, std::size_t bytes) {
    auto* to = static_cast<unsigned char*>(out);
    const auto* from = static_cast<const unsigned char*>(x);
    parallel_for(bytes, 1, [=](std::size_t first, std::size_t count) {
        if (kMethod == CopyMethod::STRING && count > kPiece)
            return copy_string(to + first, from + first, count);
        const std::size_t piece = kMethod == CopyMethod::VECTORS ? kPiece : count;
        for (std::size_t at = first, end = first + count; at < end; at += piece)
            std::memcpy(to + at, from + at, std::min(piece, end - at));
    });
}

void copy_past_cache(void* out, const void* x, std::size_t bytes) {
#if defined(__x86_64__)
    if (kMethod != CopyMethod::MEMCPY && bytes >= kLong) {
        auto* to = static_cast<unsigned char*>(out);
        const auto* from = static_cast<const unsigned char*>(x);
        const std::size_t head = (64 - reinterpret_cast<std::uintptr_t>(to) % 64) % 64;
        const std::size_t middle = (bytes - head) / 64 * 64;
        std::memcpy(to, from, head);
        parallel_for(middle, 1, [=](std::size_t at, std::size_t count) {
            stream(to + head + at, from + head + at, count);
        });
        std::memcpy(to + head + middle, from + head + middle, bytes - head - middle);
        return;
    }
#endif
    copy(out, x, bytes);
}

}  // namespace hpcai::cpu
