/* The kernels for x86 with AVX-512. */

#include "engine.h"

#ifdef HAS_AVX2_KERNELS

static bool runs_here(void)
{
    return __builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512vl");
}

#ifdef __clang__
#include <immintrin.h> /* first, since Clang applies the attribute to every declaration */
#pragma clang attribute push(__attribute__((target("avx2,fma,avx512f,avx512bw,avx512vl"))), apply_to = function)
#else
#pragma GCC target("avx2,fma,avx512f,avx512bw,avx512vl")
#endif

#define WITH_AVX2
#define WITH_AVX512
#define KERNELS avx512_kernels
#include "kernels.h"

#ifdef __clang__
#pragma clang attribute pop
#endif

#endif
