/* The "tables" of convolution.h. A path includes this after vectors.h. */

enum { TABLE = 16, LARGEST_ENTRY = GROUP * LARGEST_HALF, MOST_LOOKS = UINT16_MAX / LARGEST_ENTRY };

/* Entry e of a table is the sum of those of its four channels whose bits are set in e. `channel_in_entry[i]` brings
 * channel i into the entries that it is part of, in a register that holds the tables of LANES / 16 groups. */
#define ENTRY(e, i) ((e) >> (i) & 1 ? (e) / TABLE * GROUP + (i) : 0x80)
#define FOUR_ENTRIES(e, i) ENTRY(e, i), ENTRY((e) + 1, i), ENTRY((e) + 2, i), ENTRY((e) + 3, i)
#define ENTRIES(e, i) FOUR_ENTRIES(e, i), FOUR_ENTRIES((e) + 4, i), FOUR_ENTRIES((e) + 8, i), FOUR_ENTRIES((e) + 12, i)
#define ALL_ENTRIES(i) {ENTRIES(0, i), ENTRIES(16, i), ENTRIES(32, i), ENTRIES(48, i)}
static const uint8_t channel_in_entry[GROUP][64] = {ALL_ENTRIES(0), ALL_ENTRIES(1), ALL_ENTRIES(2), ALL_ENTRIES(3)};

INLINED V tables_of(V channels)
{
    V sum = SHUFFLE(channels, LOAD(channel_in_entry[0]));
    for (int i = 1; i < GROUP; i++)
        sum = ADD8(sum, SHUFFLE(channels, LOAD(channel_in_entry[i])));
    return sum;
}

enum { REGISTER_CHANNELS = LANES / TABLE * GROUP /* channels whose tables fill a register */ };

/* Stores the tables for the lower four bits of up to REGISTER_CHANNELS channels. */
INLINED void put_tables(uint8_t *to, V channels, size_t count)
{
    store_some(to, tables_of(AND(channels, SET8(LARGEST_HALF))), parts(count, GROUP) * TABLE);
}

TARGET static void tables_prepare(const Layer *layer, const Picture *picture, const uint8_t *x, size_t count,
                                  uint8_t *prepared, uint32_t *totals)
{
    const size_t channels = layer->channels;
    const uint8_t *end = x + count * channels;
    uint8_t rest[TABLE] = {0};
    for (size_t p = 0; p < count; p++, x += channels, prepared += picture->pixel_bytes) {
        uint32_t total = 0;
        for (size_t c = 0; c < channels; c++)
            total += x[c];
        totals[p] = total;
        for (size_t c = 0; c < channels; c += REGISTER_CHANNELS) { /* reading past the end affects only unused
                                                                    * entries */
            size_t left = (size_t)(end - x) - c;
            V some = SIXTEEN(left < TABLE ? memcpy(rest, x + c, left) : x + c);
            uint8_t *to = prepared + c * (TABLE / GROUP);
            put_tables(to, some, channels - c);
            if (layer->halves == 2)
                put_tables(to + picture->half_bytes, UPPER_HALF(some), channels - c);
        }
    }
}

/* Looks up `steps` groups of channels. Bytes are accumulated in pairs as 16-bit words, and upper bytes separately. */
INLINED void tables_row(const uint8_t *const *x, const uint8_t *index, size_t steps, V *words_of, V *upper_of,
                        const int pixels)
{
    V words[TABLE_PIXELS], upper[TABLE_PIXELS];
    UNROLL for (int p = 0; p < pixels; p++)
        words[p] = words_of[p], upper[p] = upper_of[p];
    size_t at = 0;
    for (; steps >= 4; steps -= 4, at += 4 * TABLE, index += 4 * BLOCK) { /* four entries fit into a byte */
        V sum[TABLE_PIXELS];
        UNROLL for (int s = 0; s < 4; s++) {
            V wanted = LOAD(index + s * BLOCK);
            UNROLL for (int p = 0; p < pixels; p++) {
                V found = SHUFFLE(SIXTEEN(x[p] + at + s * TABLE), wanted);
                sum[p] = s ? ADD8(sum[p], found) : found;
                IN_ORDER(sum[p]); /* otherwise GCC does all lookups first and runs out of registers */
            }
        }
        UNROLL for (int p = 0; p < pixels; p++)
            words[p] = ADD16(words[p], sum[p]), upper[p] = ADD16(upper[p], UPPER_BYTE(sum[p]));
    }
    for (; steps > 0; steps--, at += TABLE, index += BLOCK) {
        V wanted = LOAD(index);
        UNROLL for (int p = 0; p < pixels; p++) {
            V found = SHUFFLE(SIXTEEN(x[p] + at), wanted);
            words[p] = ADD16(words[p], found), upper[p] = ADD16(upper[p], UPPER_BYTE(found));
        }
    }
    UNROLL for (int p = 0; p < pixels; p++)
        words_of[p] = words[p], upper_of[p] = upper[p];
}

/* For one register of outputs, adds 2^`shift` times the sums of one weight plane and one half of the activations. */
INLINED void tables_pixels(const Layer *layer, size_t row_bytes, const uint8_t *const *window, const uint8_t *index,
                           int shift, uint32_t (*sums)[BLOCK], const int pixels)
{
    size_t run = layer->steps, headroom = MOST_LOOKS;
    V words[TABLE_PIXELS], upper[TABLE_PIXELS];
    for (int p = 0; p < pixels; p++)
        words[p] = upper[p] = ZERO();
    for (size_t row = 0; row < layer->rows; row++)
        for (size_t step = 0, steps; step < run; step += steps, index += steps * BLOCK) {
            const uint8_t *x[TABLE_PIXELS];
            for (int p = 0; p < pixels; p++)
                x[p] = window[p] + row * row_bytes + step * TABLE;
            steps = headroom < run - step ? headroom : run - step;
            tables_row(x, index, steps, words, upper, pixels);
            headroom -= steps;
            if (headroom > 0 && (step + steps < run || row + 1 < layer->rows))
                continue;
            headroom = MOST_LOOKS;
            for (int p = 0; p < pixels; p++) {
                uint16_t found[LANES];
                STORE(found, SUB16(words[p], TO_UPPER_BYTE(upper[p]))), STORE(found + LANES / 2, upper[p]);
                for (int o = 0; o < LANES; o++)
                    sums[p][o] += (uint32_t)found[o] << shift;
                words[p] = upper[p] = ZERO();
            }
        }
}

/* The last layers of a small picture have only four pixels, or nine, so a rest takes half as many windows. */
TARGET static void tables_register(const Layer *layer, size_t row_bytes, const uint8_t *const *window, size_t left,
                                   const uint8_t *index, int shift, uint32_t (*sums)[BLOCK])
{
    if (left >= TABLE_PIXELS)
        tables_pixels(layer, row_bytes, window, index, shift, sums, TABLE_PIXELS);
    else
        tables_pixels(layer, row_bytes, window, index, shift, sums, TABLE_PIXELS / 2);
}

TARGET static void tables_sum(const Layer *layer, const Picture *picture, const uint8_t *const *window, size_t count,
                              const uint8_t *packed, size_t outputs, uint32_t (*sums)[BLOCK])
{
    memset(sums, 0, count * sizeof *sums);
    for (int plane = 0; plane < layer->planes; plane++, packed += layer->block_bytes / (size_t)layer->planes)
        for (size_t first = 0; first < outputs; first += LANES)
            for (size_t p = 0; p < count; p += TABLE_PIXELS) {
                const uint8_t *upper[TABLE_PIXELS];
                for (size_t i = 0; i < smaller(TABLE_PIXELS, count - p); i++)
                    upper[i] = window[p + i] + picture->half_bytes;
                uint32_t(*to)[BLOCK] = (uint32_t(*)[BLOCK])(sums[p] + first);
                tables_register(layer, picture->row_bytes, window + p, count - p, packed + first, plane + 1, to);
                if (layer->halves == 2)
                    tables_register(layer, picture->row_bytes, upper, count - p, packed + first, plane + 5, to);
            }
}

static const Method tables = {TABLE_PIXELS / 2, WINDOWS, GROUP, TABLE / GROUP, tables_prepare, tables_sum};
