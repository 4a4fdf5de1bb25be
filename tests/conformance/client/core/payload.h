/* The classifier's payload (BF-040, BF-088): the weight of each output for each input, then the biases, as changes. */
#pragma once
#include "envelope.h"

/* Classifiers are kept as rows: for each output its weights, then its bias. */
struct classifier {
    size_t outputs, inputs;
    float *rows; /* outputs × (inputs + 1) */
};

/* Whether this client can encode a recipe. Offers with other recipes are declined. */
bool payload_codes(struct span recipe);

/* Read a classifier in `fp32`, whose size says how many inputs there are: check its digest first. `rows` must hold
 * one value for every four bytes of the payload. */
enum refusal payload_read(struct span payload, struct span architecture, struct classifier *classifier);

/* Write a change in `half` or `fp32` (BF-051, BF-052, BF-054, BF-055); false if the buffer is full. `header` is the
 * payload's header, and `random` is the generator's state for stochastic rounding. */
bool payload_write(struct writer *writer, const struct value header[KEYS], const struct classifier *change,
                   uint64_t *random);

/* The next word of a generator (BF-059), and a random float in [0, 1). */
uint64_t random_word(uint64_t *state);
float random_fraction(uint64_t *state);
