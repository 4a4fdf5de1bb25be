/* Winograd's method (the "tiles" of convolution.h). A path includes this after defining multiply_tiles. */

enum { SIDE = 4 /* pixels along one side of a tile */ };

/* Transforms one row or column of activations, with stride `apart`. */
INLINED void mix_activations(V *x, const size_t apart)
{
    V first = x[0], second = x[apart], third = x[2 * apart], fourth = x[3 * apart];
    x[0] = SUB8(first, third), x[apart] = ADD8(second, third);
    x[2 * apart] = SUB8(third, second), x[3 * apart] = SUB8(second, fourth);
}

INLINED void mix_weights(V first, V second, V third, V *mixed, const size_t apart)
{
    V outer = ADD8(first, third);
    mixed[0] = first, mixed[apart] = ADD8(outer, second), mixed[2 * apart] = SUB8(outer, second), mixed[3 * apart] = third;
}

/* The inverse transform, which gives twice the sums of two neighbouring windows. */
INLINED void mix_sums(const V *sums, const size_t apart, V *first, V *second)
{
    V left = ADD32(sums[0], sums[0]), right = ADD32(sums[3 * apart], sums[3 * apart]);
    *first = ADD32(left, ADD32(sums[apart], sums[2 * apart]));
    *second = SUB32(SUB32(sums[apart], sums[2 * apart]), right);
}

/* Transforms a block's weights for up to TILE_CHANNELS channels into [position][step][output]. */
TARGET static void tiles_prepare(const Layer *layer, size_t block, size_t channel, uint8_t *prepared)
{
    const size_t left = layer->channels - channel, bytes = (left < TILE_CHANNELS ? left : TILE_CHANNELS) * BLOCK;
    const size_t column = layer->channels * BLOCK, row = layer->steps * BLOCK * layer->method->group;
    const uint8_t *packed = layer->packed + block * layer->block_bytes + channel * BLOCK;
    for (size_t at = 0; at < bytes; at += LANES) {
        V half[SIDE * 3], mixed[SIDE];
        UNROLL for (size_t c = 0; c < 3; c++) {
            const uint8_t *w = packed + c * column + at;
            mix_weights(LOAD(w), LOAD(w + row), LOAD(w + 2 * row), half + c, 3);
        }
        UNROLL for (size_t r = 0; r < SIDE; r++) {
            mix_weights(half[3 * r], half[3 * r + 1], half[3 * r + 2], mixed, 1);
            UNROLL for (size_t c = 0; c < SIDE; c++)
                STORE(prepared + (r * SIDE + c) * TILE_BYTES + at, mixed[c]);
        }
    }
}

/* Transforms the activations of tiles into [position][tile][step]. */
INLINED void prepare_activations(const Layer *layer, const Picture *picture, const uint8_t *const *corner, size_t count,
                                 uint8_t *prepared)
{
    const V lift = SET8((char)layer->lift);
    for (size_t t = 0; t < count; t++)
        for (size_t c = 0; c < layer->channels; c += LANES) {
            V x[POSITIONS];
            UNROLL for (size_t i = 0; i < POSITIONS; i++)
                x[i] = LOAD(corner[t] + i / SIDE * picture->row_bytes + i % SIDE * picture->pixel_bytes + c);
            UNROLL for (int i = 0; i < SIDE; i++)
                mix_activations(x + i, SIDE);
            UNROLL for (int i = 0; i < SIDE; i++)
                mix_activations(x + SIDE * i, 1);
            UNROLL for (size_t i = 0; i < POSITIONS; i++)
                STORE(prepared + i * (count * layer->channels + APART) + t * layer->channels + c,
                      i == SIDE + 1 ? x[i] : ADD8(x[i], lift));
        }
}

/* The number of steps whose sums fit in 16 bits. */
static size_t headroom_of(const Layer *layer, size_t position)
{
    const int row = position / SIDE % 3 ? 3 : 1, column = position % SIDE % 3 ? 3 : 1, all = layer->largest_sum;
    const int weight = row * column * layer->largest < all ? row * column * layer->largest : all;
    const int activation = position == SIDE + 1 ? 4 * layer->x_high : 2 * layer->x_high + layer->lift;
    const int step = PRODUCTS * activation * weight;
    return (size_t)(INT16_MAX / (step > 0 ? step : 1));
}

TARGET static void tiles_sum(const Layer *layer, const Picture *picture, const uint8_t *const *corner, size_t count,
                             size_t block, uint8_t *weights, int is_prepared, size_t outputs, uint8_t *activations,
                             uint32_t (*sums)[BLOCK])
{
    const uint32_t *lifted = layer->lifted + block * TILE_WINDOWS * BLOCK;
    uint32_t products[POSITIONS][TILES + 1][BLOCK] __attribute__((aligned(BLOCK)));
    prepare_activations(layer, picture, corner, count, activations);
    for (size_t channel = 0; channel < layer->channels; channel += TILE_CHANNELS) {
        const size_t left = layer->channels - channel, group = layer->method->group;
        const size_t steps = (left < TILE_CHANNELS ? left : TILE_CHANNELS) / group;
        const uint8_t *chunk = is_prepared ? weights + channel / TILE_CHANNELS * POSITIONS * TILE_BYTES : weights;
        if (!is_prepared)
            tiles_prepare(layer, block, channel, weights);
        for (size_t position = 0; position < POSITIONS; position++) {
            const uint8_t *x = activations + position * (count * layer->channels + APART) + channel;
            const size_t headroom = headroom_of(layer, position);
            for (size_t step = 0, some; step < steps; step += some) {
                some = headroom < steps - step ? headroom : steps - step;
                multiply_tiles(x + step * group, layer->channels, count,
                               chunk + position * TILE_BYTES + step * BLOCK * group, some, outputs, products[position],
                               channel + step == 0);
            }
        }
    }
    for (size_t t = 0; t < count; t++)
        for (size_t o = 0; o < outputs; o += LANES_32) {
            V four[POSITIONS], rows[2 * SIDE], sum[TILE_WINDOWS];
            UNROLL for (size_t i = 0; i < POSITIONS; i++)
                four[i] = LOAD(products[i][t] + o);
            UNROLL for (size_t i = 0; i < SIDE; i++)
                mix_sums(four + i, SIDE, rows + i, rows + SIDE + i);
            UNROLL for (size_t i = 0; i < 2; i++)
                mix_sums(rows + SIDE * i, 1, sum + 2 * i, sum + 2 * i + 1);
            UNROLL for (size_t i = 0; i < TILE_WINDOWS; i++)
                STORE(sums[TILE_WINDOWS * t + i] + o, QUARTER32(SUB32(sum[i], LOAD(lifted + i * BLOCK + o))));
        }
}
