/* x86 with AVX-512 for bytes. */

#include "convolution.h"

#ifdef __x86_64__

#define EXTENSIONS "avx512f,avx512bw,avx512dq,avx512vl"
#define BITS 512
#define HAS_VNNI 0

#include "x86.h"

#include "products.h"

static int runs_here(void)
{
    return __builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl");
}

const Path convolution_avx512 = {
    {"avx512", runs_here}, .narrower = &convolution_avx2, .lanes = LANES, .most_looks = 2,
    .list_channels = {256, 256}, LOOPS,
};

#endif
