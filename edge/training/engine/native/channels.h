/* Normalisation and the quantizer of activations, in two passes each way: one for sums, one that applies them.
 *
 * A task is a picture. Sums are returned per picture and channel, from which Python makes BatchNorm or GroupNorm.
 * The trace of a value is that of `edge.training.reference.quantizers`, plus 128.
 */

#ifndef BITFLEET_CHANNELS_H
#define BITFLEET_CHANNELS_H

#include "vectors.h"

#define CLIPPED 127.0f
#define FINENESS 253.9f
#define KEPT 252.0
enum { UNMARKED = 128 };

INLINED V of_channels(PerChannel numbers, size_t picture, size_t c, size_t n)
{
    return load_some(numbers.at + picture * numbers.apart + c, n);
}

/* Two sums for each channel, interleaved by vectors. */
static float *cleared_sums(float *scratch, size_t channels)
{
    return memset(scratch, 0, 2 * (channels + LANES) * sizeof *scratch);
}

INLINED void add_to_sums(float *sums, size_t c, V v, V factor)
{
    store(sums + 2 * c, load(sums + 2 * c) + v);
    store(sums + 2 * c + LANES, fused(v, factor, load(sums + 2 * c + LANES)));
}

static double sum_of(const float *sums, size_t c, size_t which)
{
    return (double)sums[2 * (c - c % LANES) + which * LANES + c % LANES];
}

static size_t values_of(Extent e)
{
    return e.pictures * e.pixels * e.channels;
}

typedef struct {
    Extent extent;
    const float *x;
    double *sums;
} Measuring;

/* Sums are taken around one of the values, because a large mean would drown the variance in rounding errors. */
static void moments_task(const void *of, size_t picture, float *scratch)
{
    const Measuring job = *(const Measuring *)of;
    const size_t pixels = job.extent.pixels, channels = job.extent.channels;
    const float *x = job.x + picture * pixels * channels, *origin = x + pixels / 2 * channels;
    float *sums = cleared_sums(scratch, channels);
    for (size_t pixel = 0; pixel < pixels; pixel++, x += channels)
        ACROSS(channels, c, n, {
            V v = load_some(x + c, n) - load_some(origin + c, n);
            add_to_sums(sums, c, v, v);
        });
    double *out = job.sums + picture * 2 * channels;
    for (size_t c = 0; c < channels; c++) {
        double shift = (double)origin[c], sum = sum_of(sums, c, 0);
        out[c] = sum + (double)pixels * shift;
        out[channels + c] = sum_of(sums, c, 1) + (sum + out[c]) * shift;
    }
}

static void moments(Team team, Extent extent, const float *x, double *sums)
{
    in_parallel(team, moments_task, &(Measuring){extent, x, sums}, extent.pictures, values_of(extent));
}

/* Store the codes of v and their trace. Returns which lanes are NaN. */
INLINED Ints quantize_lanes(const Activation *job, V v, size_t at, size_t n)
{
    V low = all(job->low), position = v / job->step;
    V inside = below(above(position, low), all(job->high)), code = rounded(inside);
    V end = only(position > inside, all(CLIPPED)) - only(position < inside, all(CLIPPED));
    Ints stored = truncated(code - low), mark = truncated(fused(inside - code, all(FINENESS), end)) + UNMARKED;
    uint8_t *out = (uint8_t *)job->out + at;
    if (job->trace && n >= LANES) {
        store_bytes_of_two(out, stored, job->trace + at, mark);
    } else {
        store_some_bytes(out, stored, n);
        if (job->trace)
            store_some_bytes(job->trace + at, mark, n);
    }
    return position != position;
}

INLINED Ints activate_lanes(const Activation *job, size_t picture, size_t at, size_t c, size_t n)
{
    V v = read_values(job->x, at, n), low = all(job->low), high = all(job->high);
    if (job->gain.at)
        v = fused(v, of_channels(job->gain, picture, c, n), of_channels(job->offset, picture, c, n));
    if (job->other.at)
        v += read_values(job->other, at, n);
    if (job->coded)
        return quantize_lanes(job, v, at, n);
    store_some((float *)job->out + at, below(above(v, low), high), n);
    if (job->trace)
        store_some_bytes(job->trace + at, UNMARKED - (~((v > low) & (v < high)) & (int)CLIPPED), n);
    return v != v;
}

/* Quantize some pixels that a fused convolution has just computed. Any NaN counts as one of the first picture. */
static void activate_sums(const Activation *of, const float *sums, size_t first, size_t pixels)
{
    const Activation job = *of;
    const size_t channels = job.extent.channels;
    Ints nan = {0};
    for (size_t at = first * channels; at < (first + pixels) * channels; at += channels, sums += channels)
        for (size_t c = 0; c < channels; c += LANES) {
            V v = fused(load(sums + c), load(job.gain.at + c), load(job.offset.at + c));
            prefetch_after((uint8_t *)job.out + at + c);
            if (job.trace)
                prefetch_after(job.trace + at + c);
            nan |= quantize_lanes(&job, v, at + c, LANES);
        }
    if (total(floats(nan)) != 0)
        __atomic_store_n(job.has_nan, true, __ATOMIC_RELAXED);
}

static void activate_task(const void *of, size_t picture, float *scratch)
{
    (void)scratch;
    const Activation job = *(const Activation *)of;
    const size_t channels = job.extent.channels, size = job.extent.pixels * channels;
    Ints nan = {0};
    for (size_t at = picture * size; at < (picture + 1) * size; at += channels)
        ACROSS(channels, c, n, nan |= activate_lanes(&job, picture, at + c, c, n));
    job.has_nan[picture] = total(floats(nan)) != 0;
}

static void activate(Team team, const Activation *job)
{
    in_parallel(team, activate_task, job, job->extent.pictures, 2 * values_of(job->extent));
}

/* What the gradients of a quantizer's step and offset are made from. */
typedef struct {
    V rounding, ends, clipped;
} Totals;

INLINED void add_totals(Totals *to, Totals more)
{
    to->rounding += more.rounding;
    to->ends += more.ends;
    to->clipped += more.clipped;
}

INLINED void store_totals(double *to, Totals totals)
{
    to[0] = total(totals.rounding) / KEPT;
    to[1] = total(totals.ends) / (double)CLIPPED;
    to[2] = total(totals.clipped);
}

INLINED V pass_lanes(const Passing *job, size_t at, size_t n, Totals *totals)
{
    V slope = load_some(job->gradient + at, n);
    if (job->other)
        slope += load_some(job->other + at, n);
    if (job->trace) {
        V mark = floats(load_some_bytes(job->trace + at, n) - UNMARKED);
        V outside = only(magnitude(mark) >= CLIPPED, slope);
        slope -= outside;
        totals->rounding = fused(slope, mark, totals->rounding);
        totals->ends = fused(outside, mark, totals->ends);
        totals->clipped += outside;
    }
    return slope;
}

static void pass_task(const void *of, size_t picture, float *scratch)
{
    const Passing job = *(const Passing *)of;
    const size_t channels = job.extent.channels, size = job.extent.pixels * channels;
    float *sums = cleared_sums(scratch, channels);
    Totals totals = {0};
    for (size_t at = picture * size; at < (picture + 1) * size; at += channels)
        ACROSS(channels, c, n, {
            V slope = pass_lanes(&job, at + c, n, &totals);
            store_some(job.passed + at + c, slope, n);
            if (job.x)
                add_to_sums(sums, c, slope, load_some(job.x + at + c, n) - of_channels(job.centre, picture, c, n));
        });
    for (size_t which = 0; job.x && which < 2; which++)
        for (size_t c = 0; c < channels; c++)
            job.sums[(picture * 2 + which) * channels + c] = sum_of(sums, c, which);
    store_totals(job.totals + 3 * picture, totals);
}

static void pass(Team team, const Passing *job)
{
    in_parallel(team, pass_task, job, job->extent.pictures, 2 * values_of(job->extent));
}

static void mix_task(const void *of, size_t picture, float *scratch)
{
    (void)scratch;
    const Mixing job = *(const Mixing *)of;
    const size_t channels = job.extent.channels, size = job.extent.pixels * channels;
    for (size_t at = picture * size; at < (picture + 1) * size; at += channels)
        ACROSS(channels, c, n, {
            V centred = load_some(job.x + at + c, n) - of_channels(job.centre, picture, c, n);
            V rest = fused(centred, of_channels(job.slope, picture, c, n), of_channels(job.offset, picture, c, n));
            float *passed = job.passed + at + c;
            store_some(passed, fused(load_some(passed, n), of_channels(job.gain, picture, c, n), rest), n);
        });
}

static void mix(Team team, const Mixing *job)
{
    in_parallel(team, mix_task, job, job->extent.pictures, values_of(job->extent));
}

#endif
