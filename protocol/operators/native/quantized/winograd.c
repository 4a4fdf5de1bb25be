/* Winograd convolution: computes four 3×3 windows at a time. */

#include <stdlib.h>

#include "convolution.h"

enum {
    WINDOW = 9,
    CHUNK_BYTES = POSITIONS * TILE_BYTES,
    FEW_WINDOWS = 16, /* with fewer windows, transforming the weights does not pay off */
};

int tiles_fit(const Definition *d, Layer *layer)
{
    const Path *path = layer->path;
    const int highest = 4 * d->x_high;
    if (highest > (path->is_signed ? INT8_MAX : UINT8_MAX) || d->channels % path->lanes || d->rows != 3 ||
        d->columns != 3 || d->row_stride != 1 || d->column_stride != 1)
        return 0;
    for (size_t i = 0; i < d->outputs * d->channels; i++) {
        int sum = 0;
        for (size_t place = 0; place < WINDOW; place++)
            sum += abs(d->weight[WINDOW * i + place]);
        layer->largest_sum = sum > layer->largest_sum ? sum : layer->largest_sum;
    }
    layer->largest_sum /= layer->unit;
    layer->lift = path->is_signed ? 0 : 2 * d->x_high;
    return layer->largest_sum <= INT8_MAX && 2 * highest * layer->largest_sum <= INT16_MAX;
}

int tiles_measure_lift(const Definition *d, Layer *layer)
{
    /* The contribution of each weight row or column to twice the sum of the first or second window, if all transformed
     * activations are 1. For the position that is not lifted, 1 is subtracted from their product. */
    static const int share[2][3] = {{4, 0, 2}, {0, 2, -2}};
    layer->lifted = calloc(layer->blocks * TILE_WINDOWS * BLOCK, sizeof *layer->lifted);
    for (size_t o = 0; o < d->outputs && layer->lifted != NULL; o++) {
        int sums[WINDOW] = {0};
        for (size_t i = 0; i < d->channels; i++)
            for (size_t place = 0; place < WINDOW; place++)
                sums[place] += d->weight[(o * d->channels + i) * WINDOW + place];
        uint32_t *to = layer->lifted + o / BLOCK * TILE_WINDOWS * BLOCK + o % BLOCK;
        for (size_t i = 0; i < TILE_WINDOWS * WINDOW; i++) {
            const size_t window = i / WINDOW, row = i % WINDOW / 3, column = i % 3;
            to[window * BLOCK] += (uint32_t)(layer->lift * (sums[i % WINDOW] / layer->unit) *
                                             (share[window / 2][row] * share[window % 2][column] - 1));
        }
    }
    return layer->lifted != NULL;
}

int tiles_compute(const Layer *layer, const Picture *picture, const uint8_t *shortcut, uint8_t *y, size_t width,
                  size_t block, size_t row, size_t end)
{
    if ((end - row) * width < FEW_WINDOWS)
        return 0;
    const size_t first = block * BLOCK, outputs = layer->outputs - first < BLOCK ? layer->outputs - first : BLOCK;
    const int is_prepared = (end - row + 1) / 2 * ((width + 1) / 2) > TILES;
    const size_t chunks = is_prepared ? (layer->channels + TILE_CHANNELS - 1) / TILE_CHANNELS : 1;
    uint8_t *weights = aligned_alloc(BLOCK, chunks * CHUNK_BYTES + POSITIONS * (TILES * layer->channels + APART));
    if (weights == NULL)
        return 0;
    for (size_t chunk = 0; is_prepared && chunk < chunks; chunk++)
        layer->path->tiles_prepare(layer, block, chunk * TILE_CHANNELS, weights + chunk * CHUNK_BYTES);
    uint32_t sums[TILES * TILE_WINDOWS][BLOCK] __attribute__((aligned(BLOCK)));
    const uint8_t *corner[TILES];
    size_t rows[TILES], ends[TILES], columns[TILES], count = 0;
    for (size_t column = 0; row < end;) {
        const size_t next = row + 1 < end && (row + 1) % picture->out_rows ? row + 2 : row + 1;
        corner[count] = picture->bytes + top_of(layer, picture, row) * picture->row_bytes + column * picture->pixel_bytes;
        rows[count] = row, ends[count] = next, columns[count++] = column;
        if ((column += 2) >= width)
            column = 0, row = next;
        if (count < TILES && row < end)
            continue;
        layer->path->tiles_sum(layer, picture, corner, count, block, weights, is_prepared, outputs,
                               weights + chunks * CHUNK_BYTES, sums);
        for (size_t i = 0; i < count * TILE_WINDOWS; i++) {
            size_t r = rows[i / TILE_WINDOWS] + i % TILE_WINDOWS / 2, c = columns[i / TILE_WINDOWS] + i % 2;
            size_t at = (r * width + c) * layer->outputs + first;
            if (r < ends[i / TILE_WINDOWS] && c < width)
                layer->path->finish(layer, first, outputs, sums[i], 0, shortcut != NULL ? shortcut + at : NULL, y + at);
        }
        count = 0;
    }
    free(weights);
    return 1;
}
