/* Products of matrices, where convolutions spend their time, and how their work is divided. */

#ifndef BITFLEET_PRODUCTS_H
#define BITFLEET_PRODUCTS_H

#include "vectors.h"

enum {
    TALL = 6,   /* rows whose sums stay in registers: 12 of the 16 of AVX2, 24 of the 32 of NEON */
    SLICES = 4, /* partial gradients of a small weight, which threads compute independently */

    TALLEST = BROAD == 1 ? 8 : TALL, /* with one vector a row, it takes eight to keep the multipliers busy */
};

/* A convolution or one of its two gradients. */
typedef struct {
    Window window;
    Values x;
    const float *gradient, *weight;
    float *out;
    size_t count, block;   /* pixels or tiles: all of them, and how many are worked on at a time */
    size_t tile;           /* the side of a tile of outputs, for Winograd's method */
    size_t groups, slices; /* into how many tasks the weight and the blocks are divided */
    float *partial;        /* the weight's gradients from the slices after the first */
    bool transposed;           /* whether the weight is applied backwards, from outputs to inputs */
    const Activation *activation; /* if set, it receives the sums instead of `out` */
} Convolution;

/* Element (row, k) is at[row * down + k * along]. */
typedef struct {
    const float *at;
    size_t down, along;
} Matrix;

INLINED void multiply_rows(Matrix a, const float *b, size_t b_down, size_t depth, float *to, size_t to_down, bool add,
                           const int rows)
{
    Broad sums[TALLEST][BROAD];
    UNROLL for (int r = 0; r < rows; r++)
        UNROLL for (int v = 0; v < BROAD; v++)
            sums[r][v] = add ? load_broad(to + r * to_down + v * BROAD_LANES) : (Broad){0};
    _Pragma("GCC unroll 2") for (size_t k = 0; k < depth; k++) {
        Broad across[BROAD];
        UNROLL for (int v = 0; v < BROAD; v++) across[v] = load_broad(b + k * b_down + v * BROAD_LANES);
        UNROLL for (int r = 0; r < rows; r++) {
            Broad one = a.at[r * a.down + k * a.along] - (Broad){0};
            UNROLL for (int v = 0; v < BROAD; v++) sums[r][v] = fused_broad(across[v], one, sums[r][v]);
        }
    }
    UNROLL for (int r = 0; r < rows; r++)
        UNROLL for (int v = 0; v < BROAD; v++) store_broad(to + r * to_down + v * BROAD_LANES, sums[r][v]);
}

/* to[rows][16] = a[rows][depth] · b[depth][16], added to what is there if `add`. */
INLINED void multiply_strided(Matrix a, size_t rows, const float *b, size_t b_down, size_t depth, float *to,
                              size_t to_down, bool add)
{
    while (rows > 0) {
        /* Two rows alone would wait for their own additions, so eight are done as four and four. */
        size_t some = rows >= TALL && rows != 8 ? TALL : rows >= 4 ? 4 : rows >= 2 ? 2 : 1;
        if (TALLEST > TALL && rows >= TALLEST)
            some = TALLEST;
        if (some == TALLEST)
            multiply_rows(a, b, b_down, depth, to, to_down, add, TALLEST);
        else if (some == TALL)
            multiply_rows(a, b, b_down, depth, to, to_down, add, TALL);
        else if (some == 4)
            multiply_rows(a, b, b_down, depth, to, to_down, add, 4);
        else if (some == 2)
            multiply_rows(a, b, b_down, depth, to, to_down, add, 2);
        else
            multiply_rows(a, b, b_down, depth, to, to_down, add, 1);
        rows -= some, a.at += some * a.down, to += some * to_down;
    }
}

__attribute__((noinline)) static void multiply(Matrix a, size_t rows, const float *b, size_t depth, float *to,
                                               size_t to_down, bool add)
{
    multiply_strided(a, rows, b, PANEL, depth, to, to_down, add);
}

/* Transpose from[rows][16] into to[16][16]. Missing rows count as zeros. */
static void transpose_block(const float *from, size_t rows, float *to)
{
    for (size_t i = 0; i < PANEL; i += LANES)
        for (size_t j = 0; j < PANEL; j += LANES) {
            V v[LANES];
            UNROLL for (size_t r = 0; r < LANES; r++) v[r] = i + r < rows ? load(from + (i + r) * PANEL + j) : all(0);
            transpose(v);
            UNROLL for (size_t r = 0; r < LANES; r++) store(to + (j + r) * PANEL + i, v[r]);
        }
}

INLINED size_t filter_at(size_t count, size_t tap, size_t c)
{
    return (c / PANEL * count + tap) * PANEL + c % PANEL;
}

/* Where the sums go, from pixel `first` on. They stay in the cache if they are to be activated immediately. */
static float *sums_at(const Convolution *job, size_t first, float *scratch)
{
    return job->activation ? scratch : job->out + first * job->window.outputs;
}

static size_t weights_per_output(const Window *w)
{
    return w->rows * w->columns * (w->depthwise ? 1 : w->channels);
}

static size_t weight_floats(const Window *w)
{
    return parts_of(w->outputs, PANEL) * PANEL * weights_per_output(w);
}

static size_t output_pixels(const Window *w)
{
    return w->pictures * w->out_height * w->out_width;
}

static size_t work_of(const Window *w)
{
    return output_pixels(w) * weight_floats(w) / LANES;
}

/* Divide `count` pixels or tiles into blocks of similar size. Returns the number of blocks. */
static size_t divide(Convolution *job, size_t count, size_t most)
{
    job->count = count;
    job->block = least(most, parts_of(parts_of(count, parts_of(count, most)), TALL) * TALL);
    return parts_of(count, job->block);
}

/* The first of `count` things that belongs to a part. */
static size_t first_of(size_t part, size_t parts, size_t count)
{
    return part * count / parts;
}

/* Into how many groups to divide the panels, so that few tasks keep all threads busy. Each group reads the inputs. */
static size_t groups_for(Team team, size_t tasks, size_t panels)
{
    return tasks % team.threads == 0 || tasks >= 4 * team.threads ? 1 : least(team.threads, panels);
}

static void choose_slices(Team team, Convolution *job, size_t blocks)
{
    job->slices = (SLICES - 1) * weight_floats(&job->window) <= SHARED_SCRATCH ? least(SLICES, blocks) : 1;
    job->partial = team.scratch;
}

static float *gradient_of_slice(const Convolution *job, size_t slice)
{
    return slice == 0 ? job->out : job->partial + (slice - 1) * weight_floats(&job->window);
}

static void add_slices(const Convolution *job)
{
    for (size_t slice = 1, size = weight_floats(&job->window); slice < job->slices; slice++) {
        const float *from = gradient_of_slice(job, slice);
        for (size_t i = 0; i < size; i += LANES)
            store(job->out + i, load(job->out + i) + load(from + i));
    }
}

#endif
