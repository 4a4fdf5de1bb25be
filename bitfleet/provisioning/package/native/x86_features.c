/* Finds the processor's features for `__builtin_cpu_supports` and `target_clones`.
 *
 * Zig's runtime library has only a stub that finds none, with which every kernel would take its slowest path. The names
 * and bit numbers are those that GCC and Clang share. Only the features that our kernels ask for are set.
 */

#ifdef __x86_64__

#include <cpuid.h>
#include <stdbool.h>

#pragma GCC visibility push(hidden)

enum { AVX2 = 10, FMA = 14, AVX512VL = 20, AVX512BW = 21, AVX512DQ = 22, AVX512VNNI = 34 };
enum { YMM_STATE = 0x06, ZMM_STATE = 0xe6 }; /* bits of XCR0: the system saves these registers */

struct {
    unsigned vendor, type, subtype, features;
} __cpu_model;
unsigned __cpu_features2[4]; /* from bit 32 on */

static void set(unsigned feature, bool is_present)
{
    unsigned *word = feature < 32 ? &__cpu_model.features : &__cpu_features2[feature / 32 - 1];
    *word |= (unsigned)is_present << feature % 32;
}

__attribute__((constructor)) int __cpu_indicator_init(void)
{
    unsigned a, b, c, d, saved;
    if (!__get_cpuid(1, &a, &b, &c, &d) || !(c & bit_OSXSAVE) || !(c & bit_AVX))
        return 0;
    __asm__ volatile("xgetbv" : "=a"(saved), "=d"(d) : "c"(0));
    if ((saved & YMM_STATE) != YMM_STATE)
        return 0;
    set(FMA, c & bit_FMA);

    if (!__get_cpuid_count(7, 0, &a, &b, &c, &d))
        return 0;
    set(AVX2, b & bit_AVX2);

    if ((saved & ZMM_STATE) != ZMM_STATE || !(b & bit_AVX512F))
        return 0;
    set(AVX512VL, b & bit_AVX512VL);
    set(AVX512BW, b & bit_AVX512BW);
    set(AVX512DQ, b & bit_AVX512DQ);
    set(AVX512VNNI, c & bit_AVX512VNNI);
    return 0;
}

#endif
