// Reads sparse samples from text. hpcai/data/in_memory/svmlight.py says what a line may have.
#include <locale.h>
#include <stdlib.h>

#include <algorithm>
#include <cfloat>
#include <charconv>
#include <cmath>
#include <string_view>
#include <version>

#include "sparse.hpp"

namespace hpcai::cpu {
namespace {

constexpr std::uint32_t kMaxFeatures = 1u << 31;
constexpr std::string_view kQuery = "qid:";

bool is_blank(char c) { return c == ' ' || (c >= '\t' && c <= '\r'); }

// Go to the next word of this line; if there is none, go past the line and return false.
bool next_word(const char*& at, const char* end) {
    while (at < end && *at != '\n' && is_blank(*at)) ++at;
    if (at < end && *at == '#') at = std::find(at, end, '\n');
    if (at < end && *at != '\n') return true;
    at += at < end;
    return false;
}

#if defined(__cpp_lib_to_chars)
std::from_chars_result parse(const char* at, const char* end, double& parsed) {
    return std::from_chars(at, end, parsed);
}
#else  // before GCC 11 from_chars reads no floating-point numbers
std::from_chars_result parse(const char* at, const char* end, double& parsed) {
    static const locale_t plain = newlocale(LC_ALL_MASK, "C", nullptr);
    // strtod needs a final zero, and would also read hexadecimal numbers, blanks and a plus sign
    char word[64];
    std::size_t length = 0;
    for (; length + 1 < sizeof word && at + length < end; ++length) {
        const char c = at[length];
        word[length] = c;
        const bool is_digit = c >= '0' && c <= '9';
        const bool is_sign = c == '-' || (c == '+' && length > 0);
        if (!is_digit && !is_sign && c != '.' && c != 'e' && c != 'E') break;
    }
    word[length] = 0;
    char* stop = word;
    if (plain) parsed = strtod_l(word, &stop, plain);
    return {at + (stop - word), stop == word ? std::errc::invalid_argument : std::errc()};
}
#endif

// Read a finite number up to the end of its word.
bool read_number(const char*& at, const char* end, double& parsed) {
    if (end - at > 1 && *at == '+' && at[1] != '-') ++at;
    const auto [stop, error] = parse(at, end, parsed);
    at = stop;
    return error == std::errc() && std::isfinite(parsed) && (at == end || is_blank(*at));
}

// Read `feature:value` up to the end of its word.
bool read_cell(const char*& at, const char* end, Cell& parsed) {
    const auto [colon, error] = std::from_chars(at, end, parsed.feature);
    if (error != std::errc() || colon == end || *colon != ':' || parsed.feature >= kMaxFeatures)
        return false;
    at = colon + 1;
    double value;
    if (!read_number(at, end, value) || std::abs(value) > FLT_MAX) return false;
    parsed.value = float(value);
    return true;
}

bool skip_query(const char*& at, const char* end) {
    if (std::string_view(at, std::size_t(end - at)).substr(0, kQuery.size()) != kQuery)
        return false;
    const char* digits = at + kQuery.size();
    const char* stop = std::find_if_not(digits, end, [](char c) { return c >= '0' && c <= '9'; });
    if (stop == digits || (stop < end && !is_blank(*stop))) return false;
    at = stop;
    return true;
}

}  // namespace

std::int64_t read_samples(const char* at, std::size_t bytes, double* labels, std::int64_t* lengths,
                          Cell* cells) {
    const char* const end = at + bytes;
    std::int64_t samples = 0;
    while (at < end) {
        if (!next_word(at, end)) continue;
        if (!read_number(at, end, labels[samples])) return -1;
        const Cell* const first = cells;
        while (next_word(at, end)) {
            if (skip_query(at, end)) continue;
            Cell parsed;
            if (!read_cell(at, end, parsed)) return -1;
            *cells++ = parsed;  // in bounds, since the cell had a colon
        }
        lengths[samples++] = cells - first;
    }
    return samples;
}

}  // namespace hpcai::cpu
