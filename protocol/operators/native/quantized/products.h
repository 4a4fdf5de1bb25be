/* Products for x86 without VNNI, where one instruction multiplies bytes and adds up pairs. Included after x86.h. */

/* A part of a window: `rows` times `steps` groups of channels. */
typedef struct {
    size_t rows, steps, row_bytes;
} Part;

/* When the 16-bit sums of byte products are widened: after a whole part (NARROW), after every step (SINGLE), or after
 * every two steps (PAIRS). */
typedef enum { NARROW, SINGLE, PAIRS } Way;

/* Like multiply_add, but weights are memory operands, which saves a load instruction. */
INLINED void multiply_step(V *sum, V x, V next, const uint8_t *weight, V ones, const Way way)
{
    V products, more;
#define HERE "m"(*(const V *)weight)
    if (way == NARROW)
        __asm__("vpmaddubsw %3, %2, %1\n\tvpaddw %1, %0, %0" : "+v"(*sum), "=&v"(products) : "v"(x), HERE);
    else if (way == SINGLE)
        __asm__("vpmaddubsw %3, %2, %1\n\tvpmaddwd %4, %1, %1\n\tvpaddd %1, %0, %0"
                : "+v"(*sum), "=&v"(products) : "v"(x), HERE, "v"(ones));
    else
        __asm__("vpmaddubsw %4, %3, %1\n\tvpmaddubsw %6, %5, %2\n\tvpaddw %2, %1, %1\n\tvpmaddwd %7, %1, %1\n\t"
                "vpaddd %1, %0, %0"
                : "+v"(*sum), "=&v"(products), "=&v"(more)
                : "v"(x), HERE, "v"(next), "m"(*(const V *)(weight + BLOCK * GROUP)), "v"(ones));
#undef HERE
}

/* Multiply part of a window by the weights of vectors * LANES_32 outputs. Add to `sums` unless `is_first`. */
INLINED void multiply(const uint8_t *x, const uint8_t *weight, Part part, uint32_t *sums, const int vectors, int is_first,
                      const Way way)
{
    const size_t steps = way == PAIRS ? 2 : 1;
    const V ones = SET16(1);
    V sum[BLOCK / LANES_32];
    UNROLL for (int v = 0; v < vectors; v++)
        sum[v] = ZERO();
    for (size_t row = 0; row < part.rows; row++)
        for (size_t at = row * part.row_bytes, end = at + part.steps * GROUP; at < end;
             at += steps * GROUP, weight += steps * BLOCK * GROUP) {
            V fours = four_times(x + at), next = way == PAIRS ? four_times(x + at + GROUP) : fours;
            UNROLL for (int v = 0; v < vectors; v++)
                multiply_step(&sum[v], fours, next, weight + v * LANES, ones, way);
        }
    UNROLL for (int v = 0; v < vectors; v++) {
        sum[v] = way == NARROW ? PAIRS16(sum[v], ones) : sum[v];
        STORE(sums + v * LANES_32, is_first ? sum[v] : ADD32(LOAD(sums + v * LANES_32), sum[v]));
    }
}

/* Calls `multiply` for a block's first `outputs`, rounded up to half a block. */
INLINED void multiply_outputs(const uint8_t *x, const uint8_t *weight, Part part, uint32_t *sums, size_t outputs,
                              int is_first, const Way way)
{
    if (2 * outputs > BLOCK)
        multiply(x, weight, part, sums, BLOCK / LANES_32, is_first, way);
    else
        multiply(x, weight, part, sums, BLOCK / LANES_32 / 2, is_first, way);
}

enum { MOST_STEPS = 64 /* steps whose weights stay in the L1 cache while all windows are multiplied */ };

static void add_excess(const Layer *layer, size_t block, size_t row_bytes, const uint8_t *const *window, size_t count,
                       uint32_t (*sums)[BLOCK])
{
    for (size_t e = block ? layer->excess_end[block - 1] : 0; e < layer->excess_end[block]; e++) {
        const Excess excess = layer->excess[e];
        for (size_t p = 0; p < count; p++)
            sums[p][excess.output] += (uint32_t)(excess.weight * window[p][excess.row * row_bytes + excess.at]);
    }
}

INLINED void multiply_windows(const Layer *layer, size_t row_bytes, const uint8_t *const *window, size_t count,
                              const uint8_t *weights, size_t outputs, size_t most, uint32_t (*sums)[BLOCK], const Way way)
{
    const size_t run = layer->steps, together = most / run;
    const uint8_t *const start = weights, *next;
    Part part = {.row_bytes = row_bytes};
    for (size_t row = 0; row < layer->rows; row += part.rows)
        for (size_t step = 0; step < run; step += part.steps, weights = next) {
            part.rows = together == 0 ? 1 : together < layer->rows - row ? together : layer->rows - row;
            part.steps = most < run - step ? most : run - step;
            const size_t bytes = part.rows * part.steps * BLOCK * GROUP;
            const int is_first = weights == start, is_last = row + part.rows == layer->rows && step + part.steps == run;
            next = is_last ? start : weights + bytes; /* the next windows begin with the first part again */
            const size_t lines = next == weights ? 0 : (bytes / LINE + count - 1) / count; /* prefetched per window */
            for (size_t p = 0; p < count; p++) {
                for (size_t line = p * lines; line < (p + 1) * lines; line++)
                    __builtin_prefetch(next + line * LINE);
                multiply_outputs(window[p] + row * row_bytes + step * GROUP, weights, part, sums[p], outputs, is_first,
                                 way);
            }
        }
}

TARGET static void products_sum(const Layer *layer, const Picture *picture, const uint8_t *const *window, size_t count,
                                const uint8_t *weights, size_t outputs, uint32_t (*sums)[BLOCK])
{
    const int pair = 2 * layer->x_high * layer->largest;
    const size_t headroom = pair == 0 ? MOST_STEPS : (size_t)(INT16_MAX / pair), row_bytes = picture->row_bytes;
    if (layer->excess != NULL) {
        multiply_windows(layer, row_bytes, window, count, weights, outputs, MOST_STEPS, sums, PAIRS);
        add_excess(layer, (size_t)(weights - layer->packed) / layer->block_bytes, row_bytes, window, count, sums);
    } else if (headroom > 1) {
        multiply_windows(layer, row_bytes, window, count, weights, outputs, headroom < MOST_STEPS ? headroom : MOST_STEPS, sums,
                         NARROW);
    } else {
        multiply_windows(layer, row_bytes, window, count, weights, outputs, MOST_STEPS, sums, SINGLE);
    }
}

static const Method products = {1, WINDOWS, GROUP, 1, products_prepare, products_sum};
