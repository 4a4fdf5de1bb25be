/* What the checks of both libraries share: seeded random numbers, and a single thread. */

#ifndef BITFLEET_CHECKS_H
#define BITFLEET_CHECKS_H

#include <stddef.h>
#include <stdint.h>

static uint64_t state;

static uint32_t next(void)
{
    state = state * 6364136223846793005u + 1442695040888963407u;
    return (uint32_t)(state >> 33);
}

static size_t between(size_t low, size_t high)
{
    return low + next() % (high - low + 1);
}

/* Last task first: their order must not matter. */
static void in_turn(void *context, void (*task)(void *, size_t), size_t count, void *of)
{
    (void)context;
    for (size_t number = count; number-- > 0;)
        task(of, number);
}

#endif
