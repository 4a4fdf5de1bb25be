/* 8-bit products on x86: the products of two steps are added before they are widened. */

#include <stdlib.h>

#include "convolution.h"

enum {
    STEP_BYTES = BLOCK * GROUP,
    RARE = 400, /* pairs are faster only if at most one in this many weights has an excess */
};

/* Reduces four weights until the positive and the negative ones each sum to at most `headroom`. Returns the number changed
 * and writes the removed amounts to `excess`, with `at` as the index among the four. */
static size_t reduce(int8_t *const weights[4], int headroom, Excess excess[4])
{
    size_t count = 0;
    for (int sign = -1; sign <= 1; sign += 2) {
        int beyond = -headroom;
        for (int i = 0; i < 4; i++)
            beyond += sign * *weights[i] > 0 ? sign * *weights[i] : 0;
        for (uint32_t i = 0; beyond > 0; i++) {
            int size = sign * *weights[i], taken = size < beyond ? size : beyond;
            if (taken <= 0)
                continue;
            *weights[i] = (int8_t)(*weights[i] - sign * taken), beyond -= taken;
            excess[count++] = (Excess){.at = i, .weight = (int8_t)(sign * taken)};
        }
    }
    return count;
}

/* Whether any four weights of two steps might exceed `headroom`. */
static int is_large(const int8_t *here, const int8_t *next, int headroom)
{
    int most = 0;
    for (size_t i = 0; i < STEP_BYTES; i += 2) {
        int sum = abs(here[i]) + abs(here[i + 1]) + abs(next[i]) + abs(next[i + 1]);
        most = sum > most ? sum : most;
    }
    return most > headroom;
}

/* Applies `reduce` to all weights of two steps, starting at step `step` of the block. */
static size_t reduce_steps(const Layer *layer, int8_t *here, size_t step, int headroom, Excess *excess)
{
    int8_t *next = here + STEP_BYTES;
    size_t count = 0;
    for (size_t i = 0; i < STEP_BYTES; i += 2) {
        int8_t *const weights[4] = {here + i, here + i + 1, next + i, next + i + 1};
        for (size_t found = reduce(weights, headroom, excess + count); found > 0; found--, count++) {
            Excess *one = excess + count;
            one->row = (uint16_t)(step / layer->steps), one->output = (uint8_t)(i / GROUP);
            one->at = (uint32_t)((step % layer->steps + one->at / 2) * GROUP + i % GROUP + one->at % 2);
        }
    }
    return count;
}

int pairs_fit(Layer *layer)
{
    const int headroom = INT16_MAX / layer->x_high;
    const size_t most = layer->blocks * layer->block_bytes / RARE;
    size_t count = 0;
    layer->excess = malloc((most + 2 * STEP_BYTES) * sizeof *layer->excess);
    for (size_t block = 0; block < layer->blocks && layer->excess != NULL; block++) {
        int8_t *weights = (int8_t *)layer->packed + block * layer->block_bytes;
        for (size_t step = 0; step < layer->rows * layer->steps && count <= most; step += 2, weights += 2 * STEP_BYTES)
            if (is_large(weights, weights + STEP_BYTES, headroom))
                count += reduce_steps(layer, weights, step, headroom, layer->excess + count);
        layer->excess_end[block] = count;
    }
    if (count > most)
        free(layer->excess), layer->excess = NULL;
    return layer->excess != NULL;
}
