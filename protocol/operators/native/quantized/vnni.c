/* x86 with AVX-512 and VNNI, which adds up four products of bytes in 32 bits. */

#include "convolution.h"

#ifdef __x86_64__

#define EXTENSIONS "avx512f,avx512bw,avx512dq,avx512vl,avx512vnni"
#define BITS 512
#define HAS_VNNI 1

#include "x86.h"

TARGET static void products_sum(const Layer *layer, const Picture *picture, const uint8_t *const *window, size_t count,
                                const uint8_t *weights, size_t outputs, uint32_t (*sums)[BLOCK])
{
    const Matrices all = {NULL, weights, (uint32_t *)sums, count, layer->steps * GROUP, outputs, 0, BLOCK, 1};
    multiply_matrices(&all, window, layer->rows, picture->row_bytes, 0);
}

static const Method products = {1, WINDOWS, GROUP, 1, products_prepare, products_sum};

static int runs_here(void)
{
    return convolution_avx512.base.runs_here() && __builtin_cpu_supports("avx512vnni");
}

const Path convolution_vnni = {
    {"avx512-vnni", runs_here}, .narrower = &convolution_avx2, .lanes = LANES, .has_dot_products = 1, .most_looks = 2,
    .list_channels = {512, 512}, LOOPS,
};

#endif
