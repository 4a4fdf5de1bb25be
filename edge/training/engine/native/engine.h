/* The kernels of the training engine. `_kernels.pyi` specifies each of them.
 *
 * Activations and their gradients are [pictures][height][width][channels]. Weights and their gradients are stored in
 * panels of 16 outputs, [panels][rows][columns][inputs][16], and the last panel is padded with zeros.
 *
 * Every sum is added in an order that depends only on the shapes, so any number of threads gives the same bits.
 */

#ifndef BITFLEET_ENGINE_H
#define BITFLEET_ENGINE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum {
    PANEL = 16,
    MOST_CHANNELS = 1 << 17, /* two sums per channel must fit into a thread's scratch */
    SCRATCH = 3 << 19,          /* floats of scratch memory for each thread */
    SHARED_SCRATCH = 1 << 19,   /* and for all threads together */
    MOST_THREADS = 64,
    MOST_STRIDE = 16,        /* what one output pixel reads must fit into a thread's scratch */
    LARGEST_CODE = 64,       /* of a weight: two products with 255 must fit into 16 bits */
    LARGEST_WINDOW = 65535,  /* weights of an output whose sum of products fits into 32 bits */
    MOST_FUSED_CHANNELS = 2048,
    MOST_FUSED_FLOATS = 1 << 16, /* of a weight or a row of inputs, several of which must fit into the scratch */
};

/* Threads and their scratch memory: SHARED_SCRATCH floats, then SCRATCH floats for each thread. */
typedef struct {
    size_t threads;
    float *scratch;
} Team;

typedef void Task(const void *job, size_t number, float *scratch);

/* Run tasks 0 to count - 1 in any order. `work` is the rough number of vector operations of all tasks. */
void in_parallel(Team team, Task *task, const void *job, size_t count, size_t work);

/* Floats, or bytes that stand for (code - zero) * step. */
typedef struct {
    const void *at;
    bool coded;
    float step;
    int zero;
    int border; /* the code that pads a picture; floats are padded with 0 */
} Values;

/* The geometry of a convolution or a pooling. */
typedef struct {
    size_t pictures, height, width, channels;
    size_t out_height, out_width, outputs;
    size_t rows, columns, stride, padding;
    bool depthwise;
} Window;

typedef struct {
    size_t pictures, pixels, channels;
} Extent;

/* A number per channel. `apart` is 0 if all pictures share the numbers, else the number of channels. */
typedef struct {
    const float *at;
    size_t apart;
} PerChannel;

typedef struct {
    Extent extent;
    Values x, other;
    PerChannel gain, offset;
    bool coded;
    float step, low, high;
    void *out;
    uint8_t *trace;
    uint8_t *has_nan; /* one for each picture */
} Activation;

typedef struct {
    Extent extent;
    const float *gradient, *other;
    const uint8_t *trace;
    const float *x;
    PerChannel centre;
    float *passed;
    double *sums, *totals;
} Passing;

typedef struct {
    Window window;
    Passing passing; /* without `x` and `passed`; the sums and totals are over all pictures */
    Values x;
    const float *weight, *gain;
    float *back, *weight_gradient;
} FusedBack;

typedef struct {
    Extent extent;
    float *passed;
    const float *x;
    PerChannel centre, gain, slope, offset;
} Mixing;

typedef enum { TREAD, RISE, LEADING, FORMS } Form;

/* `edge.training.grids.Grid`, and the weights that it applies to. */
typedef struct {
    size_t panels, size; /* size: weights per output */
    const float *weight, *step, *factor;
    Form form;
    float limit, reach, unit, share, lowest;
    float *out;
    double *sums;
} Rounding;

typedef struct {
    size_t count;
    float *value, *speed;
    const float *gradient;
    float scale, rate, momentum, decay;
} Descent;

typedef struct {
    size_t panels, size;
    float *weight, *speed, *square;
    const float *gradient;
    float rate, speed_share, square_share, tiny;
} Adam;

/* The kernels, compiled for one instruction set. */
typedef struct {
    const char *name;
    bool (*runs_here)(void);
    bool has_fast_bytes;
    void (*convolve)(Team, const Window *, Values x, const float *weight, float *out, const Activation *);
    void (*convolve_codes)(Team, const Window *, Values x, const Rounding *, float *out, const Activation *);
    void (*input_gradient)(Team, const Window *, const float *gradient, const float *weight, float *out);
    void (*weight_gradient)(Team, const Window *, Values x, const float *gradient, float *out);
    void (*fused_back)(Team, const FusedBack *);
    void (*pool)(Team, const Window *, Values x, void *out, uint8_t *chosen);
    void (*unpool)(Team, const Window *, const float *gradient, const uint8_t *chosen, float *out);
    void (*moments)(Team, Extent, const float *x, double *sums);
    void (*activate)(Team, const Activation *);
    void (*pass)(Team, const Passing *);
    void (*mix)(Team, const Mixing *);
    void (*round_weights)(Team, const Rounding *);
    void (*pass_weights)(Team, const Rounding *);
    void (*magnitudes)(Team, const Rounding *);
    void (*descend)(Team, const Descent *);
    void (*adam)(Team, const Adam *);
    void (*powers)(size_t count, const float *x, double sums[4]);
} Kernels;

#ifdef __x86_64__
#define HAS_AVX2_KERNELS
extern const Kernels avx2_kernels, avx512_kernels;
#endif
/* Older versions of Clang declare the dot products only for a whole program that may use them. */
#if defined(__aarch64__) && defined(__linux__) && (!defined(__clang__) || __clang_major__ >= 16)
#define HAS_DOT_KERNELS
extern const Kernels dot_kernels;
#endif
extern const Kernels baseline_kernels;

static inline size_t least(size_t a, size_t b)
{
    return a < b ? a : b;
}

/* How many parts of at most `size` make up `count`. */
static inline size_t parts_of(size_t count, size_t size)
{
    return (count + size - 1) / size;
}

/* Whether the fused kernels take a convolution. `protocol.costs.training_memory` has the same rule. */
static inline bool can_fuse(const Window *w)
{
    if (w->channels % 8 || w->outputs % 8 || least(w->channels, w->outputs) < PANEL)
        return false;
    if (w->channels > MOST_FUSED_CHANNELS || w->outputs > MOST_FUSED_CHANNELS || w->rows != w->columns)
        return false;
    if (w->depthwise)
        return w->rows == 3 && w->padding == 1 && w->stride <= 2 && w->channels * w->width <= MOST_FUSED_FLOATS;
    return w->rows == 1 && w->padding == 0 && w->stride == 1 && w->channels * w->outputs <= MOST_FUSED_FLOATS;
}

#endif
