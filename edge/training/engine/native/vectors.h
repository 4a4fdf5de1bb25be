/* Vectors of floats. Everything that differs between instruction sets is in this file. */

#ifndef BITFLEET_VECTORS_H
#define BITFLEET_VECTORS_H

#include <string.h>

#include "engine.h"

#define INLINED __attribute__((always_inline)) static inline
#define UNROLL _Pragma("GCC unroll 8")

#ifdef WITH_AVX2
enum { LANES = 8 };
#else
enum { LANES = 4 };
#endif
enum { WIDE = PANEL / LANES }; /* vectors across a panel */

typedef float V __attribute__((vector_size(4 * LANES)));
typedef int32_t Ints __attribute__((vector_size(4 * LANES))); /* integers, or the mask that a comparison gives */
typedef uint32_t Unsigned __attribute__((vector_size(4 * LANES)));
typedef uint8_t Bytes __attribute__((vector_size(4 * LANES), aligned(1), may_alias));
typedef float Unaligned __attribute__((vector_size(4 * LANES), aligned(4), may_alias));

/* The vectors of the inner loops of products. Only these are wider with AVX-512, so its sums equal those of AVX2. */
#ifdef WITH_AVX512
enum { BROAD_LANES = PANEL };
#else
enum { BROAD_LANES = LANES };
#endif
enum { BROAD = PANEL / BROAD_LANES }; /* of them across a panel */

typedef float Broad __attribute__((vector_size(4 * BROAD_LANES)));
typedef int32_t BroadInts __attribute__((vector_size(4 * BROAD_LANES)));
typedef float UnalignedBroad __attribute__((vector_size(4 * BROAD_LANES), aligned(4), may_alias));

INLINED Broad load_broad(const float *from) { return *(const UnalignedBroad *)from; }
INLINED void store_broad(float *to, Broad v) { *(UnalignedBroad *)to = v; }

INLINED V load(const float *from) { return *(const Unaligned *)from; }
INLINED void store(float *to, V v) { *(Unaligned *)to = v; }
INLINED V all(float x) { return x - (V){0}; }
INLINED V either(Ints mask, V yes, V no) { return (V)((mask & (Ints)yes) | (~mask & (Ints)no)); }
INLINED V only(Ints mask, V v) { return (V)(mask & (Ints)v); }
INLINED V magnitude(V v) { return (V)((Ints)v & INT32_MAX); }
INLINED V floats(Ints v) { return __builtin_convertvector(v, V); }

/* fused(a, b, c) is a * b + c. `above` and `below` clip v, and keep a NaN. `truncated` gives anything for a NaN.
 * `rounded` rounds half to even. `transpose` transposes LANES vectors.
 *
 * `dotted` adds the four products of each lane's bytes to `sum`. The bytes of `x` are activations minus ORIGIN, and those
 * of `codes` are at most LARGEST_CODE in magnitude. HAS_FAST_BYTES says whether that keeps up with Winograd's method in
 * floats. `dotted_narrow` may keep two sums of 16 bits in each lane, if HAS_NARROW_SUMS; `widened` adds those. */
#if defined(WITH_AVX2)

#include <immintrin.h>

INLINED V fused(V a, V b, V c) { return _mm256_fmadd_ps(a, b, c); }
INLINED V above(V v, V low) { return _mm256_max_ps(low, v); }
INLINED V below(V v, V high) { return _mm256_min_ps(high, v); }
INLINED V rounded(V v) { return _mm256_round_ps(v, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC); }
INLINED V floored(V v) { return _mm256_floor_ps(v); }
INLINED V root(V v) { return _mm256_sqrt_ps(v); }
INLINED Ints truncated(V v) { return (Ints)_mm256_cvttps_epi32(v); }

enum { ORIGIN = 0, HAS_FAST_BYTES = true, HAS_NARROW_SUMS = true };

typedef int16_t Narrow __attribute__((vector_size(4 * BROAD_LANES)));

#ifdef WITH_AVX512
#define INSTRUCTIONS "avx512"

INLINED Broad fused_broad(Broad a, Broad b, Broad c) { return _mm512_fmadd_ps(a, b, c); }
INLINED Narrow paired(BroadInts x, BroadInts codes) { return (Narrow)_mm512_maddubs_epi16((__m512i)x, (__m512i)codes); }
INLINED BroadInts widened(Narrow sum) { return (BroadInts)_mm512_madd_epi16((__m512i)sum, _mm512_set1_epi16(1)); }
#else
#define INSTRUCTIONS "avx2"

INLINED Narrow paired(Ints x, Ints codes) { return (Narrow)_mm256_maddubs_epi16((__m256i)x, (__m256i)codes); }
INLINED Ints widened(Narrow sum) { return (Ints)_mm256_madd_epi16((__m256i)sum, _mm256_set1_epi16(1)); }
#endif

INLINED Narrow dotted_narrow(Narrow sum, BroadInts x, BroadInts codes) { return sum + paired(x, codes); }
INLINED BroadInts dotted(BroadInts sum, BroadInts x, BroadInts codes) { return sum + widened(paired(x, codes)); }

INLINED Ints load_bytes(const uint8_t *from)
{
    return (Ints)_mm256_cvtepu8_epi32(_mm_loadl_epi64((const void *)from));
}

INLINED void store_bytes(uint8_t *to, Ints v)
{
    __m128i words = _mm_packs_epi32(_mm256_castsi256_si128((__m256i)v), _mm256_extracti128_si256((__m256i)v, 1));
    _mm_storel_epi64((void *)to, _mm_packus_epi16(words, words));
}

INLINED void store_bytes_of_two(uint8_t *to, Ints v, uint8_t *other_to, Ints other)
{
    __m256i words = _mm256_packs_epi32((__m256i)v, (__m256i)other), bytes = _mm256_packus_epi16(words, words);
    __m128i both = _mm_unpacklo_epi32(_mm256_castsi256_si128(bytes), _mm256_extracti128_si256(bytes, 1));
    _mm_storel_epi64((void *)to, both);
    _mm_storeh_pi((void *)other_to, (__m128)both);
}

INLINED void transpose(V v[LANES])
{
    V pairs[8], fours[8];
    UNROLL for (int i = 0; i < 8; i += 2) {
        pairs[i] = _mm256_unpacklo_ps(v[i], v[i + 1]);
        pairs[i + 1] = _mm256_unpackhi_ps(v[i], v[i + 1]);
    }
    UNROLL for (int i = 0; i < 4; i++) {
        int from = i / 2 * 4 + i % 2;
        fours[2 * i] = _mm256_shuffle_ps(pairs[from], pairs[from + 2], 0x44);
        fours[2 * i + 1] = _mm256_shuffle_ps(pairs[from], pairs[from + 2], 0xee);
    }
    UNROLL for (int i = 0; i < 4; i++) {
        v[i] = _mm256_permute2f128_ps(fours[i], fours[i + 4], 0x20);
        v[i + 4] = _mm256_permute2f128_ps(fours[i], fours[i + 4], 0x31);
    }
}

#elif defined(__aarch64__)

#include <arm_neon.h>

#if defined(WITH_DOT) || defined(__ARM_FEATURE_DOTPROD)
#define INSTRUCTIONS "neon-dot"
enum { ORIGIN = 128, HAS_FAST_BYTES = true };

INLINED Ints dotted(Ints sum, Ints x, Ints codes) { return vdotq_s32(sum, (int8x16_t)x, (int8x16_t)codes); }
#else
#define INSTRUCTIONS "neon"
enum { ORIGIN = 128, HAS_FAST_BYTES = false };

INLINED Ints dotted(Ints sum, Ints x, Ints codes)
{
    int8x16_t a = (int8x16_t)x, b = (int8x16_t)codes;
    return vpadalq_s16(sum, vpaddq_s16(vmull_s8(vget_low_s8(a), vget_low_s8(b)), vmull_high_s8(a, b)));
}
#endif

INLINED V fused(V a, V b, V c) { return vfmaq_f32(c, a, b); }
INLINED V above(V v, V low) { return vmaxq_f32(v, low); }
INLINED V below(V v, V high) { return vminq_f32(v, high); }
INLINED V rounded(V v) { return vrndnq_f32(v); }
INLINED V floored(V v) { return vrndmq_f32(v); }
INLINED V root(V v) { return vsqrtq_f32(v); }
INLINED Ints truncated(V v) { return vcvtq_s32_f32(v); }

INLINED Ints load_bytes(const uint8_t *from)
{
    uint32_t four;
    memcpy(&four, from, 4);
    return (Ints)vmovl_u16(vget_low_u16(vmovl_u8(vreinterpret_u8_u32(vdup_n_u32(four)))));
}

INLINED void store_bytes(uint8_t *to, Ints v)
{
    uint16x4_t words = vmovn_u32((uint32x4_t)v);
    uint32_t four = vget_lane_u32(vreinterpret_u32_u8(vmovn_u16(vcombine_u16(words, words))), 0);
    memcpy(to, &four, 4);
}

INLINED void store_bytes_of_two(uint8_t *to, Ints v, uint8_t *other_to, Ints other)
{
    uint32x2_t both = vreinterpret_u32_u8(vmovn_u16(vuzp1q_u16((uint16x8_t)v, (uint16x8_t)other)));
    memcpy(to, &(uint32_t){both[0]}, 4);
    memcpy(other_to, &(uint32_t){both[1]}, 4);
}

INLINED void transpose(V v[LANES])
{
    float32x4x2_t even = vzipq_f32(v[0], v[2]), odd = vzipq_f32(v[1], v[3]);
    UNROLL for (int i = 0; i < 2; i++) {
        v[2 * i] = vzip1q_f32(even.val[i], odd.val[i]);
        v[2 * i + 1] = vzip2q_f32(even.val[i], odd.val[i]);
    }
}

#else

#define INSTRUCTIONS "portable"

INLINED V fused(V a, V b, V c) { return a * b + c; }
INLINED V above(V v, V low) { return either(v < low, low, v); }
INLINED V below(V v, V high) { return either(v > high, high, v); }
INLINED V rounded(V v) { return (v + 0x1.8p23f) - 0x1.8p23f; } /* for magnitudes below 2^22 */
INLINED V floored(V v) { return rounded(v) - only(rounded(v) > v, all(1)); }
INLINED Ints truncated(V v) { return __builtin_convertvector(only(v == v, v), Ints); }
INLINED Ints load_bytes(const uint8_t *from) { return (Ints){from[0], from[1], from[2], from[3]}; }

INLINED V root(V v)
{
    return (V){__builtin_sqrtf(v[0]), __builtin_sqrtf(v[1]), __builtin_sqrtf(v[2]), __builtin_sqrtf(v[3])};
}

enum { ORIGIN = 0, HAS_FAST_BYTES = false };

INLINED Ints dotted(Ints sum, Ints x, Ints codes)
{
    UNROLL for (int shift = 0; shift < 32; shift += 8)
        sum += (x >> shift & 255) * ((Ints)((Unsigned)codes << (24 - shift)) >> 24);
    return sum;
}

INLINED void store_bytes(uint8_t *to, Ints v)
{
    UNROLL for (int i = 0; i < LANES; i++) to[i] = (uint8_t)v[i];
}

INLINED void store_bytes_of_two(uint8_t *to, Ints v, uint8_t *other_to, Ints other)
{
    store_bytes(to, v);
    store_bytes(other_to, other);
}

INLINED void transpose(V v[LANES])
{
    V was[LANES] = {v[0], v[1], v[2], v[3]};
    UNROLL for (int i = 0; i < LANES; i++) v[i] = (V){was[0][i], was[1][i], was[2][i], was[3][i]};
}

#endif

#ifndef WITH_AVX2
enum { HAS_NARROW_SUMS = false };
typedef Ints Narrow;

INLINED Narrow dotted_narrow(Narrow sum, Ints x, Ints codes) { return dotted(sum, x, codes); }
INLINED Ints widened(Narrow sum) { return sum; }
#endif

#ifndef WITH_AVX512
INLINED Broad fused_broad(Broad a, Broad b, Broad c) { return fused(a, b, c); }
#endif

/* The same loads and stores for the first n lanes, at the end of a row. The other lanes are read as 0. */

static V load_few(const float *from, size_t n)
{
    float lanes[LANES] = {0};
    memcpy(lanes, from, n * sizeof *lanes);
    return load(lanes);
}

static Ints load_few_bytes(const uint8_t *from, size_t n)
{
    uint8_t lanes[LANES] = {0};
    memcpy(lanes, from, n);
    return load_bytes(lanes);
}

static void store_few(float *to, V v, size_t n)
{
    memcpy(to, &v, n * sizeof *to);
}

static void store_few_bytes(uint8_t *to, Ints v, size_t n)
{
    uint8_t lanes[LANES];
    store_bytes(lanes, v);
    memcpy(to, lanes, n);
}

INLINED V load_some(const float *from, size_t n) { return n >= LANES ? load(from) : load_few(from, n); }

INLINED Ints load_some_bytes(const uint8_t *from, size_t n)
{
    return n >= LANES ? load_bytes(from) : load_few_bytes(from, n);
}

INLINED void store_some(float *to, V v, size_t n) { n >= LANES ? store(to, v) : store_few(to, v, n); }

static void store_few_broad(float *to, Broad v, size_t n)
{
    memcpy(to, &v, n * sizeof *to);
}

INLINED void store_some_broad(float *to, Broad v, size_t n)
{
    n >= BROAD_LANES ? store_broad(to, v) : store_few_broad(to, v, n);
}

INLINED void store_some_bytes(uint8_t *to, Ints v, size_t n)
{
    n >= LANES ? store_bytes(to, v) : store_few_bytes(to, v, n);
}

/* Runs `statement` for each vector of a row, with `c` its first index and `n` its lanes. Ints vectors get their own
 * copy of the statement, without the tests for a short one. */
#define ACROSS(count, c, n, statement)                                                                                 \
    do {                                                                                                               \
        size_t c = 0;                                                                                                  \
        for (const size_t n = LANES; c + LANES <= (count); c += LANES)                                                 \
            statement;                                                                                                 \
        const size_t n = (count) % LANES;                                                                              \
        if (n)                                                                                                         \
            statement;                                                                                                 \
    } while (0)

/* A sweep reads short runs of several arrays in turn, which the processor's own prefetcher loses track of. */
INLINED void prefetch_after(const void *address) { __builtin_prefetch((const void *)((uintptr_t)address + 2048)); }

/* The real numbers of n values, from index `at` on. */
INLINED V read_values(Values x, size_t at, size_t n)
{
    if (x.coded)
        return floats(load_some_bytes((const uint8_t *)x.at + at, n) - x.zero) * x.step;
    return load_some((const float *)x.at + at, n);
}

/* The same for `count` values, which are whole vectors. */
static void read_vectors(Values x, size_t at, size_t count, float *to)
{
    if (x.coded)
        _Pragma("GCC unroll 4") for (size_t i = 0; i < count; i += LANES) {
            prefetch_after((const uint8_t *)x.at + at + i);
            store(to + i, read_values(x, at + i, LANES));
        }
    else
        memcpy(to, (const float *)x.at + at, count * sizeof *to);
}

/* Hides where a pointer came from. Compilers would keep one for each address in a loop, and run out of registers. */
INLINED float *opaque(const float *pointer)
{
    __asm__("" : "+r"(pointer));
    return (float *)pointer;
}

INLINED float border_of(Values x) { return x.coded ? (float)(x.border - x.zero) * x.step : 0; }

INLINED double total(V v)
{
    double sum = 0;
    for (int i = 0; i < LANES; i++)
        sum += (double)v[i];
    return sum;
}

#endif
