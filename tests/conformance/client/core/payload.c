#include "payload.h"

#include <math.h>
#include <string.h>

enum { CONTENT_HEAD = 4, MAX_HEADER_BYTES = 512, PREFIX_BYTES = 5 };

uint64_t random_word(uint64_t *state) {
    uint64_t word = *state += 0x9e3779b97f4a7c15;
    word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
    word = (word ^ word >> 27) * 0x94d049bb133111eb;
    return word ^ word >> 31;
}

float random_fraction(uint64_t *state) { return (float)(random_word(state) >> 40) / (1 << 24); }

bool payload_codes(struct span recipe) {
    return span_equals(recipe, span_of("half")) || span_equals(recipe, span_of("fp32"));
}

/* The number of classes in an architecture's name (BF-060); 0 if there is none. */
static size_t outputs_of(struct span architecture) {
    static const char NAME[] = ",classes=";
    size_t at = 0, size = sizeof NAME - 1, count = 0;
    while (at + size <= architecture.size && memcmp(architecture.at + at, NAME, size)) at++;
    for (at += size; at < architecture.size && architecture.at[at] >= '0' && architecture.at[at] <= '9'; at++)
        if ((count = 10 * count + architecture.at[at] - '0') > 10000) return 0;
    return count;
}

static uint32_t little_endian(const uint8_t *at, size_t size) {
    uint32_t value = 0;
    while (size--) value = value << 8 | at[size];
    return value;
}

enum refusal payload_read(struct span payload, struct span architecture, struct classifier *classifier) {
    struct value header[KEYS];
    if (payload.size < PREFIX_BYTES) return INCOMPLETE;
    if (memcmp(payload.at, "BF", 2)) return MALFORMED;
    if (payload.at[2] != 1) return UNSUPPORTED;
    size_t size = little_endian(payload.at + 3, 2);
    if (size > MAX_HEADER_BYTES) return MALFORMED;
    if (size > payload.size - PREFIX_BYTES) return INCOMPLETE;
    struct span packed = {payload.at + PREFIX_BYTES, size},
                rest = {packed.at + size, payload.size - PREFIX_BYTES - size};
    if (!message_read(&packed, PAYLOAD_HEADER, header) || packed.size) return MALFORMED;
    if (header[PAYLOAD_CONTENT].integer != CONTENT_HEAD || !span_equals(header[PAYLOAD_RECIPE].bytes, span_of("fp32")))
        return UNSUPPORTED;
    if (!span_equals(header[PAYLOAD_ARCHITECTURE].bytes, architecture)) return UNSUPPORTED;

    size_t outputs = outputs_of(architecture), rows = outputs ? rest.size / 4 / outputs : 0;
    if (rows < 2 || rest.size != 4 * outputs * rows) return MALFORMED;
    classifier->outputs = outputs;
    classifier->inputs = rows - 1;
    for (size_t i = 0; i < outputs * rows; i++) {
        uint32_t bits = little_endian(rest.at + 4 * i, 4);
        float value;
        memcpy(&value, &bits, 4);
        if (!isfinite(value)) return NOT_FINITE;
        /* All weights come first, then all biases. */
        size_t weights = outputs * (rows - 1);
        classifier->rows[i < weights ? i / (rows - 1) * rows + i % (rows - 1) : (i - weights) * rows + rows - 1] =
            value;
    }
    return TAKEN;
}

static void put_little_endian(struct writer *writer, uint32_t value, size_t size) {
    uint8_t bytes[4];
    for (size_t i = 0; i < size; i++, value >>= 8) bytes[i] = (uint8_t)value;
    write_raw(writer, (struct span){bytes, size});
}

static void put_float(struct writer *writer, float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    put_little_endian(writer, bits, 4);
}

/* The nearest float16 of a magnitude below 2^15, ties to even. */
static uint16_t half_of(float value) {
    int exponent;
    float magnitude = fabsf(value);
    frexpf(magnitude, &exponent);
    if (magnitude == 0 || exponent < -13) exponent = -13;                /* subnormal */
    uint32_t steps = (uint32_t)lrintf(ldexpf(magnitude, 11 - exponent)); /* 1024 to 2048, less if subnormal */
    uint32_t bits = ((uint32_t)(exponent + 13) << 10) + steps;
    return (uint16_t)(bits | (signbit(value) ? 0x8000 : 0));
}

static void put_halves(struct writer *writer, const struct classifier *change) {
    float top = 0;
    int exponent = 0;
    size_t row = change->inputs + 1;
    for (size_t i = 0; i < change->outputs * row; i++)
        if (i % row < change->inputs) top = fmaxf(top, fabsf(change->rows[i]));
    frexpf(top, &exponent);
    exponent = exponent - 15 < -120 ? -120 : exponent - 15 > 113 ? 113 : exponent - 15;
    put_little_endian(writer, (uint8_t)exponent, 1);
    for (size_t i = 0; i < change->outputs * row; i++)
        if (i % row < change->inputs) put_little_endian(writer, half_of(ldexpf(change->rows[i], -exponent)), 2);
}

/* Biases in a byte each, between the smallest and the largest. */
static void put_biases(struct writer *writer, const struct classifier *change, uint64_t *random) {
    size_t row = change->inputs + 1;
    const float *biases = change->rows + change->inputs;
    float low = biases[0], high = biases[0];
    for (size_t i = 1; i < change->outputs; i++) low = fminf(low, biases[i * row]), high = fmaxf(high, biases[i * row]);
    put_float(writer, low);
    put_float(writer, high);
    double scale = high > low ? 255 / ((double)high - low) : 0;
    for (size_t i = 0; i < change->outputs; i++)
        put_little_endian(writer,
                          (uint32_t)fmin(((double)biases[i * row] - low) * scale + random_fraction(random), 255), 1);
}

bool payload_write(struct writer *writer, const struct value header[KEYS], const struct classifier *change,
                   uint64_t *random) {
    uint8_t packed[MAX_HEADER_BYTES];
    struct writer head = {packed, sizeof packed, 0, false};
    if (!message_write(&head, PAYLOAD_HEADER, header)) return false;
    write_raw(writer, span_of("BF\1"));
    put_little_endian(writer, (uint32_t)head.used, 2);
    write_raw(writer, (struct span){packed, head.used});
    size_t row = change->inputs + 1;
    if (span_equals(header[PAYLOAD_RECIPE].bytes, span_of("half"))) {
        put_halves(writer, change);
        put_biases(writer, change, random);
    } else {
        for (size_t i = 0; i < change->outputs * row; i++)
            if (i % row < change->inputs) put_float(writer, change->rows[i]);
        for (size_t i = 0; i < change->outputs; i++) put_float(writer, change->rows[i * row + change->inputs]);
    }
    return !writer->full;
}
