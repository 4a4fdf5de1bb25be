/* Convolutions of uint8 activations with int8 weights, requantized to uint8, on pictures [N][H][W][C]: ONNX's
 * QLinearConv, fused with the operators around it in a residual network. Lower bit widths run faster.
 *
 * With s the sum of (x - x_zero) * weight over a window, where x is the input or recode[input],
 *
 *     y = clip(rint(float(s + bias) * (x_scale * weight_scale / y_scale)) + y_zero, low, high)
 *
 * where product and quotient are rounded to float one after the other, rint rounds half to even, and pictures are
 * padded with x_zero. ONNX Runtime computes the same bits. With a shortcut, which has the scale of y,
 *
 *     y = clip(y - y_zero + shortcut - shortcut_zero + sum_zero, 0, 255)
 *
 * Sums are computed in one of three ways.
 *
 * Products: multiply four activations and four weights at a time. Two products of 8 bits fill 16 bits; with fewer bits
 * many fit, and are widened together. Four of 8 bits fit, too, unless most of their weights are large. So x86 adds
 * four, and handles the excess of the few weights that are too large separately (`Excess`).
 *
 * Tables: for weights that are signs times a unit. Four activations have only 16 subset sums, which are computed once
 * and looked up for every output that reads them (J. Wei et al., "T-MAC", EuroSys 2025, arXiv 2407.00088). A table
 * holds bytes, so it takes 4-bit activations; 8-bit ones are split in two. Weights of two bits are two signs, one of
 * them worth twice as much.
 *
 * Tiles: for 3×3 windows with stride 1, at up to four bits. Two by two windows read 4×4 pixels. Sums and
 * differences of these, and of the weights, give their sums by 16 products instead of 36 (A. Lavin and S. Gray, "Fast
 * Algorithms for Convolutional Neural Networks", CVPR 2016, arXiv 1509.09308). Weights are not halved, so that all
 * numbers are integers, and the sums come out four times as large. Weights are transformed again for each call,
 * because stored ones would use more memory and take longer to read.
 *
 * Small pictures of a batch are computed together, so that their weights are read and transformed only once.
 */

#ifndef BITFLEET_CONVOLUTION_H
#define BITFLEET_CONVOLUTION_H

#include <stddef.h>
#include <stdint.h>

#include "../operators.h"

enum {
    GROUP = 4,              /* channels that are looked up together, and on most paths multiplied */
    BLOCK = 64,             /* outputs that are computed together */
    TILE = 24,              /* pixels processed while the same weights are in the cache */
    LEVELS = 16,            /* the most levels that recoded activations can have */
    LARGEST_HALF = 15,      /* the largest value of an activation's 4-bit half */
    LARGEST_WEIGHT = 64,    /* two products with 255 must fit in 16 bits */
    LARGEST_WINDOW = 65535, /* weights of an output: their sum of products stays within 32 bits */
};

enum {
    TILE_WINDOWS = 4,    /* 2×2 */
    POSITIONS = 16,      /* 4×4 */
    TILES = 16,          /* tiles processed while the same weights are in the cache */
    TILE_CHANNELS = 128, /* channels whose weights are transformed at a time */
    APART = 256,         /* padding bytes between positions, to avoid cache conflicts */
    TILE_BYTES = TILE_CHANNELS * BLOCK + APART,
};

typedef struct {
    size_t channels, outputs, rows, columns; /* rows and columns of a window */
    size_t row_stride, column_stride, top, left, bottom, right;
    int x_zero, x_high; /* x_high is an upper bound on all activations and on x_zero */
    int y_zero, low, high;
    float x_scale, y_scale;
    const int8_t *weight;      /* [output][channel][row][column] */
    const float *weight_scale; /* outputs */
    const int32_t *bias;       /* outputs */
    const uint8_t *recode;     /* 256 non-decreasing values that span at most LEVELS levels, or NULL */
    int has_shortcut, shortcut_zero, sum_zero;
} Definition;

/* Padded pictures in the layout that a method reads, one below the other. Their output rows are numbered throughout. */
typedef struct {
    size_t rows, out_rows; /* of one picture */
    size_t pixel_bytes, row_bytes;
    size_t half_bytes; /* the offset from the data for the low four bits of activations to that for the high four */
    uint8_t *bytes;
} Picture;

typedef struct {
    size_t pixels; /* windows that are summed together; divides TILE */
    size_t group;  /* activations per step */
    size_t bytes;  /* prepared bytes per activation */
    /* Write `count` neighbouring pixels [channels] as `sum` reads them; tables need the total of each one too. */
    void (*prepare)(const Layer *layer, const Picture *picture, const uint8_t *x, size_t count, uint8_t *prepared,
                    uint32_t *totals);
    /* Write the sums of `count` windows, each given by its first pixel, for the first `outputs` of a block. */
    void (*sum)(const Layer *layer, const Picture *picture, const uint8_t *const *window, size_t count,
                const uint8_t *weights, size_t outputs, uint32_t (*sums)[BLOCK]);
} Method;

/* The loops for one kind of processor. All paths give the same bytes. */
typedef struct Path {
    PathBase base;
    const struct Path *narrower; /* for few outputs; runs wherever this one does; or NULL */
    size_t lanes;                /* outputs in a register of bytes */
    int is_signed;               /* whether products take signed activations */
    size_t most_looks;           /* the most lookups per four activations at which tables beat products */
    Method products, tables;
    /* Transform a block's weights for up to TILE_CHANNELS channels, starting at `channel`. */
    void (*tiles_prepare)(const Layer *layer, size_t block, size_t channel, uint8_t *weights);
    /* Sum `count` tiles, given by their first pixels. Unprepared weights are transformed on the fly. */
    void (*tiles_sum)(const Layer *layer, const Picture *picture, const uint8_t *const *corner, size_t count, size_t block,
                      uint8_t *weights, int is_prepared, size_t outputs, uint8_t *activations, uint32_t (*sums)[BLOCK]);
    void (*recode)(const Layer *layer, const uint8_t *x, size_t count, uint8_t *recoded);
    /* Add `more` to one pixel's sums and convert them to `outputs` stored values, starting at output `first`. */
    void (*finish)(const Layer *layer, size_t first, size_t outputs, const uint32_t *sums, uint32_t more,
                   const uint8_t *shortcut, uint8_t *y);
} Path;

/* The amount removed from one weight of a block, identified by its output, window row and activation `at`. */
typedef struct {
    uint32_t at;
    uint16_t row;
    uint8_t output;
    int8_t weight;
} Excess;

/* A definition prepared for one path. Per-output arrays are padded to whole blocks. */
struct Layer {
    const Path *path;
    const Method *method;
    size_t channels, outputs, blocks; /* blocks of outputs */
    size_t pixel, steps;              /* prepared activations of a pixel, steps for a row of a window */
    size_t rows, columns, row_stride, column_stride, top, left, bottom, right;
    int x_zero, x_high, y_zero, low, high;
    int has_shortcut, shortcut_zero, sum_zero;
    int has_recode;
    uint8_t least, last[LEVELS]; /* the smallest recoded value; last[i] is the largest input below level least + i */
    int origin;       /* subtracted from activations on paths that multiply signed bytes */
    int largest;      /* the largest weight magnitude */
    int planes, unit; /* every weight is unit * (+-1), or unit * (+-2 +-1): 1 or 2 planes; else 0 planes, unit 1 */
    int halves;       /* tables that a group of activations needs: one for each four bits */
    uint32_t *offset; /* per output: the constant added to the sum of x * weight */
    float *factor;
    uint8_t *packed;
    size_t block_bytes;
    int has_tiles;
    int largest_sum;    /* the largest sum of weight magnitudes in one channel of a window */
    int lift;           /* added to transformed activations on paths that need them non-negative */
    uint32_t *lifted;   /* the lift's contribution to four times the sum, by block, tile window and output */
    Excess *excess;     /* not NULL if products of two steps are added in 16 bits */
    size_t *excess_end; /* by block */
};

/* The first padded row that an output row reads. */
static inline size_t top_of(const Layer *layer, const Picture *picture, size_t out_row)
{
    return out_row / picture->out_rows * picture->rows + out_row % picture->out_rows * layer->row_stride;
}

/* The paths that were built, the fastest first, then NULL. */
extern const Path *const convolution_paths[];

/* Returns an error message if the definition is invalid, otherwise NULL. */
const char *convolution_fault(const Definition *definition);

/* Rounds half to even and clamps to [low, high]. NaN becomes `low`. */
int convolution_rounded(float level, int low, int high);

/* Prepares a valid definition, keeping no pointers into it. Returns NULL if out of memory. */
Layer *convolution_prepare(const Definition *definition, const Path *path);

/* Whether the layer suits tiles, and its transformed weights and activations fit in bytes. */
int tiles_fit(const Definition *definition, Layer *layer);

/* Computes the contribution of `lift` to the sums. Returns 0 if out of memory. */
int tiles_measure_lift(const Definition *definition, Layer *layer);

/* Computes a block of outputs for output rows [row, end), which are `width` windows wide. Does nothing and returns 0
 * if there are too few windows or memory runs out. */
int tiles_compute(const Layer *layer, const Picture *picture, const uint8_t *shortcut, uint8_t *y, size_t width,
                  size_t block, size_t row, size_t end);

/* Reduces packed weights so that the products of two steps fit in 16 bits. Returns 0 if single steps would be faster or
 * memory runs out. In that case `excess` is NULL and the weights must be packed again. */
int pairs_fit(Layer *layer);

#endif
