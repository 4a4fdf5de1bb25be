/* The quantizer of weights, its gradient, and the optimizer's update. Codes equal those of `protocol.model.weights`. */

#ifndef BITFLEET_WEIGHTS_H
#define BITFLEET_WEIGHTS_H

#include "vectors.h"

enum { PIECE = 1 << 14 }; /* values that are one task, or are summed in float */

INLINED V clipped_to(V v, float limit)
{
    return below(above(v, all(-limit)), all(limit));
}

INLINED V code_of(V position, const Rounding *grid)
{
    V inside = clipped_to(position, grid->limit);
    if (grid->form == TREAD)
        return rounded(inside);
    if (grid->form == RISE)
        return floored(inside * 0.5f) * 2 + 1;
    V from_lowest = below(rounded(inside) + grid->limit, all(2 * grid->limit - 1));
    return floored(from_lowest * grid->share) * 2 + grid->lowest;
}

static void round_task(const void *of, size_t panel, float *scratch)
{
    (void)scratch;
    const Rounding job = *(const Rounding *)of;
    const float *step = job.step + panel * PANEL, *unit = job.factor + panel * PANEL;
    for (size_t at = panel * job.size * PANEL; at < (panel + 1) * job.size * PANEL; at += PANEL)
        UNROLL for (size_t o = 0; o < PANEL; o += LANES)
            store(job.out + at + o, code_of(load(job.weight + at + o) / load(step + o), &job) * load(unit + o));
}

static void pass_weights_task(const void *of, size_t panel, float *scratch)
{
    (void)scratch;
    const Rounding job = *(const Rounding *)of;
    const float *step = job.step + panel * PANEL, *scale = job.factor + panel * PANEL;
    V along_code[WIDE] = {0}, along_error[WIDE] = {0};
    for (size_t at = panel * job.size * PANEL; at < (panel + 1) * job.size * PANEL; at += PANEL)
        UNROLL for (size_t v = 0; v < WIDE; v++) {
            float *gradient = job.out + at + v * LANES;
            V position = load(job.weight + at + v * LANES) / load(step + v * LANES), slope = load(gradient);
            Ints passes = magnitude(position) <= job.reach;
            V code = code_of(position, &job);
            store(gradient, only(passes, slope) * load(scale + v * LANES));
            along_code[v] = fused(slope, code, along_code[v]);
            along_error[v] = fused(slope, code * job.unit - only(passes, position), along_error[v]);
        }
    for (size_t o = 0; o < PANEL; o++) {
        job.sums[panel * PANEL + o] = (double)along_code[o / LANES][o % LANES];
        job.sums[(job.panels + panel) * PANEL + o] = (double)along_error[o / LANES][o % LANES];
    }
}

/* Sums are in double, as in `protocol.model.precision.binary_step`. */
static void magnitudes_task(const void *of, size_t panel, float *scratch)
{
    (void)scratch;
    const Rounding job = *(const Rounding *)of;
    double sum[PANEL] = {0};
    V largest[WIDE] = {0};
    for (size_t at = panel * job.size * PANEL; at < (panel + 1) * job.size * PANEL; at += PANEL) {
        UNROLL for (size_t v = 0; v < WIDE; v++)
            largest[v] = above(largest[v], magnitude(load(job.weight + at + v * LANES)));
        _Pragma("GCC unroll 4") for (size_t o = 0; o < PANEL; o++)
            sum[o] += (double)__builtin_fabsf(job.weight[at + o]);
    }
    for (size_t o = 0; o < PANEL; o++) {
        job.sums[panel * PANEL + o] = sum[o];
        job.sums[(job.panels + panel) * PANEL + o] = (double)largest[o / LANES][o % LANES];
    }
}

static void round_weights(Team team, const Rounding *job)
{
    in_parallel(team, round_task, job, job->panels, job->panels * job->size * PANEL);
}

static void pass_weights(Team team, const Rounding *job)
{
    in_parallel(team, pass_weights_task, job, job->panels, job->panels * job->size * PANEL);
}

static void magnitudes(Team team, const Rounding *job)
{
    in_parallel(team, magnitudes_task, job, job->panels, job->panels * job->size * PANEL);
}

static void descend_task(const void *of, size_t piece, float *scratch)
{
    (void)scratch;
    const Descent job = *(const Descent *)of;
    const size_t first = piece * PIECE, count = least(PIECE, job.count - first);
    ACROSS(count, i, n, {
        V value = load_some(job.value + first + i, n);
        V slope = fused(value, all(job.decay), load_some(job.gradient + first + i, n) * job.scale);
        V speed = fused(load_some(job.speed + first + i, n), all(job.momentum), slope);
        store_some(job.speed + first + i, speed, n);
        store_some(job.value + first + i, fused(fused(speed, all(job.momentum), slope), all(-job.rate), value), n);
    });
}

static void descend(Team team, const Descent *job)
{
    in_parallel(team, descend_task, job, parts_of(job->count, PIECE), job->count);
}

/* Update the averages of the gradient, and return how far the values move. */
INLINED V adam_change(const Adam *job, size_t at, size_t n, V slope)
{
    V speed = load_some(job->speed + at, n), square = load_some(job->square + at, n);
    speed += job->speed_share * (slope - speed);
    square += job->square_share * (slope * slope - square);
    store_some(job->speed + at, speed, n);
    store_some(job->square + at, square, n);
    return job->rate * speed / (root(square) + job->tiny);
}

/* Only the second pass over a panel waits for memory. */
static void adam_task(const void *of, size_t panel, float *scratch)
{
    (void)scratch;
    const Adam job = *(const Adam *)of;
    const size_t first = panel * job.size * PANEL, end = first + job.size * PANEL;
    V centre[WIDE] = {0}, drift[WIDE] = {0};
    for (size_t at = first; at < end; at += PANEL)
        UNROLL for (size_t v = 0; v < WIDE; v++) centre[v] += load(job.gradient + at + v * LANES);
    UNROLL for (size_t v = 0; v < WIDE; v++) centre[v] /= (float)job.size;
    for (size_t at = first; at < end; at += PANEL) {
        prefetch_after(job.speed + at), prefetch_after(job.square + at), prefetch_after(job.weight + at);
        UNROLL for (size_t v = 0; v < WIDE; v++) {
            const size_t i = at + v * LANES;
            V change = adam_change(&job, i, LANES, load(job.gradient + i) - centre[v]);
            store(job.weight + i, load(job.weight + i) - change);
            drift[v] += change;
        }
    }
    UNROLL for (size_t v = 0; v < WIDE; v++) drift[v] /= (float)job.size;
    for (float *weight = job.weight + first; weight < job.weight + end; weight += PANEL)
        UNROLL for (size_t v = 0; v < WIDE; v++) store(weight + v * LANES, load(weight + v * LANES) + drift[v]);
}

static void adam(Team team, const Adam *job)
{
    if (job->panels)
        in_parallel(team, adam_task, job, job->panels, 4 * job->panels * job->size * PANEL);
    else
        ACROSS(job->size, i, n, {
            V change = adam_change(job, i, n, load_some(job->gradient + i, n));
            store_some(job->weight + i, load_some(job->weight + i, n) - change, n);
        });
}

static void powers(size_t count, const float *x, double sums[4])
{
    sums[0] = sums[1] = sums[2] = sums[3] = 0;
    for (size_t first = 0; first < count; first += PIECE / 16) {
        V lanes[4] = {0};
        size_t some = least(PIECE / 16, count - first);
        ACROSS(some, i, n, {
            V v = load_some(x + first + i, n);
            V square = v * v;
            lanes[0] += v;
            lanes[1] += square;
            lanes[2] += square * v;
            lanes[3] += square * square;
        });
        for (size_t power = 0; power < 4; power++)
            sums[power] += total(lanes[power]);
    }
}

#endif
