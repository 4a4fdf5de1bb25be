/* The Python module `bitfleet.datasets._shrink`: the pixels of the plain version in `fast_fit.py`, several times as fast.
 *
 * Four steps each round to bytes: means of rows, means of columns, and the bicubic filter in each direction.
 * Combining whole rows suits vector instructions, whereas combining neighbours in a row does not. So strips of rows are
 * transposed for the steps that change the width. That also separates the channels, in whatever order they are stored.
 */

#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <math.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#if defined(__x86_64__)
#include <emmintrin.h>
#elif defined(__ARM_NEON)
#include <arm_neon.h>
#endif

#define INLINE static inline __attribute__((always_inline))

enum {
    TILE = 16,           /* the side of the squares that are transposed */
    LANES = 64,          /* the rows of a strip, and the bytes that are filtered together: a cache line */
    PAIRS = LANES / 2,
    FEW_AVERAGED = 16,   /* below this, a reciprocal of 16 bits rounds every sum as one of 24 does */
    MOST_AVERAGED = 256, /* the sum of this many bytes fits into 16 bits */
    MOST_CHANNELS = 3,
    MOST_STEP = 8,       /* bytes from one pixel to the next; all that lie between them are averaged too */
    MOST_SIDE = 4096,    /* of the result; with the next, no size can overflow 32 bits */
    MOST_TAPS = 32,      /* the filter reduces by less than 8 */
    MEAN_BITS = 24,      /* Pillow's fixed-point numbers */
    WEIGHT_BITS = 22,
};

/* The means that one pixel of the result is made of. */
typedef struct {
    size_t first, count;
    int32_t weights[MOST_TAPS];
} Window;

/* One direction. Of the pixels [start, end), each `factor` are averaged. The result shows the means [from, to). */
typedef struct {
    size_t start, end, factor, outputs;
    double from, to;
    Window *windows;
    size_t first, count; /* the means that any window reads */
} Axis;

typedef struct {
    const uint8_t *pixels;
    ptrdiff_t row_step, pixel_step, channel_step;
    size_t channels;
    size_t row_bytes; /* that are read from each row */
    ptrdiff_t origin; /* where the first channel of the first pixel is among them */
    Axis rows, columns;
    int is_height_first;
    uint8_t *result; /* [channel][row][column] */
} Job;

/* The first four hold one strip each. */
typedef struct {
    uint8_t *strip, *turned, *means, *filtered, *planes;
} Memory;

INLINE size_t smaller(size_t a, size_t b) { return a < b ? a : b; }
INLINE size_t larger(size_t a, size_t b) { return a > b ? a : b; }
INLINE size_t padded(size_t count) { return (count + LANES - 1) / LANES * LANES; }
INLINE ptrdiff_t if_negative(ptrdiff_t offset) { return offset < 0 ? offset : 0; }

/* ---- the filter ---- */

/* R. Keys, "Cubic Convolution Interpolation for Digital Image Processing", IEEE Trans. ASSP 29 (1981), with a = -1/2. */
static double cubic(double distance)
{
    const double x = fabs(distance);
    if (x < 1)
        return (1.5 * x - 2.5) * x * x + 1;
    return x < 2 ? (((x - 5) * x + 8) * x - 4) * -0.5 : 0;
}

INLINE double means_in(const Axis *axis) { return (double)((axis->end - axis->start + axis->factor - 1) / axis->factor); }

/* Returns 0 if a window would be empty or too long. */
static int place_windows(Axis *axis)
{
    const double means = means_in(axis);
    const float from = (float)axis->from, to = (float)axis->to; /* as Pillow rounds them */
    const double scale = (double)(to - from) / (double)axis->outputs, width = scale < 1 ? 1 : scale;
    for (size_t output = 0; output < axis->outputs; output++) {
        const double centre = from + ((double)output + 0.5) * scale;
        const double low = centre - 2 * width + 0.5, high = centre + 2 * width + 0.5;
        Window *window = axis->windows + output;
        window->first = low < 0 ? 0 : (size_t)low;
        window->count = (size_t)(high < means ? high : means) - window->first;
        if (window->count < 1 || window->count > MOST_TAPS)
            return 0;
        double weights[MOST_TAPS], total = 0;
        for (size_t tap = 0; tap < window->count; tap++)
            total += weights[tap] = cubic(((double)(window->first + tap) - centre + 0.5) * (1 / width));
        if (total < 0.25) /* the centre is outside the picture, and the sums might overflow */
            return 0;
        for (size_t tap = 0; tap < window->count; tap++)
            window->weights[tap] = (int32_t)(weights[tap] / total * (1 << WEIGHT_BITS) + copysign(0.5, weights[tap]));
    }
    const Window *last = axis->windows + axis->outputs - 1;
    axis->first = axis->windows->first;
    axis->count = last->first + last->count - axis->first;
    return 1;
}

/* The first of the pixels that make a mean, and their number. */
INLINE size_t start_of(const Axis *axis, size_t mean) { return smaller(axis->start + mean * axis->factor, axis->end); }
INLINE size_t pixels_in(const Axis *axis, size_t mean) { return start_of(axis, mean + 1) - start_of(axis, mean); }

/* ---- the loops, which the compiler vectorizes ---- */

/* The division of Pillow 13.0. */
INLINE uint8_t mean_of(uint32_t sum, size_t count) { return (uint8_t)(sum * ((1 << MEAN_BITS) / (uint32_t)count) >> MEAN_BITS); }

/* Applies `mean_of` to LANES sums. The first two ways give the same, and stay in 16 bits. */
INLINE void divide(uint16_t *sums, size_t count)
{
    if ((count & (count - 1)) == 0) {
        const int bits = __builtin_ctzl(count) & 15;
        for (size_t i = 0; i < LANES; i++)
            sums[i] >>= bits;
    } else if (count < FEW_AVERAGED) {
        const uint16_t reciprocal = (uint16_t)(UINT16_MAX / (uint32_t)count);
        for (size_t i = 0; i < LANES; i++)
            sums[i] = (uint16_t)((uint32_t)sums[i] * reciprocal >> 16);
    } else {
        for (size_t i = 0; i < LANES; i++)
            sums[i] = mean_of(sums[i], count);
    }
}

/* Averages `count` rows of LANES bytes. It adds up pairs of bytes as words, and their upper bytes separately. */
INLINE void average(const uint8_t *restrict rows, ptrdiff_t step, size_t count, uint8_t *restrict means)
{
    uint16_t both[PAIRS] = {0}, upper[PAIRS] = {0}, sums[LANES];
    for (size_t row = 0; row < count; row++)
        for (size_t i = 0; i < PAIRS; i++) {
            uint16_t pair;
            memcpy(&pair, rows + (ptrdiff_t)row * step + 2 * i, sizeof pair);
            both[i] += pair;
            upper[i] += pair >> 8;
        }
    for (size_t i = 0; i < PAIRS; i++) {
        sums[i] = (uint16_t)(both[i] - (upper[i] << 8) + count / 2);
        sums[PAIRS + i] = (uint16_t)(upper[i] + count / 2);
    }
    divide(sums, count);
    for (size_t i = 0; i < PAIRS; i++) {
        const uint16_t pair = (uint16_t)(sums[i] | sums[PAIRS + i] << 8);
        memcpy(means + 2 * i, &pair, sizeof pair);
    }
}

INLINE void average_short(const uint8_t *rows, ptrdiff_t step, size_t count, size_t bytes, uint8_t *means)
{
    for (size_t i = 0; i < bytes; i++) {
        uint32_t sum = (uint32_t)count / 2;
        for (size_t row = 0; row < count; row++)
            sum += (rows + (ptrdiff_t)row * step)[i];
        means[i] = mean_of(sum, count);
    }
}

/* The network has pushed the picture out of the cache, and rows are too short for the processor to see them coming.
 * The addresses may be beyond the picture, which a prefetch allows. */
INLINE void prefetch_next_rows(const uint8_t *rows, ptrdiff_t step, size_t count)
{
    for (size_t row = count; row < 2 * count; row++)
        __builtin_prefetch((const void *)((uintptr_t)rows + row * (uintptr_t)step));
}

/* Averages `count` rows of any length, without reading beyond them. */
INLINE void average_long(const uint8_t *rows, ptrdiff_t step, size_t count, size_t bytes, uint8_t *means)
{
    if (count == 1)
        memcpy(means, rows, bytes);
    else if (bytes < LANES)
        average_short(rows, step, count, bytes, means);
    else
        for (size_t next = 0; next < bytes; next += LANES) {
            const size_t at = smaller(next, bytes - LANES);
            if (bytes > LANES)
                prefetch_next_rows(rows + at, step, count);
            average(rows + at, step, count, means + at);
        }
}

/* Applies a window to rows of LANES bytes. */
INLINE void filter(const uint8_t *restrict rows, size_t step, const Window *window, uint8_t *restrict filtered)
{
    int32_t sums[LANES];
    for (size_t i = 0; i < LANES; i++)
        sums[i] = 1 << (WEIGHT_BITS - 1);
    for (size_t tap = 0; tap < window->count; tap++)
        for (size_t i = 0; i < LANES; i++)
            sums[i] += rows[tap * step + i] * window->weights[tap];
    for (size_t i = 0; i < LANES; i++) {
        const int32_t level = sums[i] >> WEIGHT_BITS;
        filtered[i] = (uint8_t)(level < 0 ? 0 : level > 255 ? 255 : level);
    }
}

/* Alternates the bytes of two rows of a tile, giving two rows. */
INLINE void interleave(const uint8_t *a, const uint8_t *b, uint8_t *both)
{
#if defined(__x86_64__)
    const __m128i x = _mm_loadu_si128((const void *)a), y = _mm_loadu_si128((const void *)b);
    _mm_storeu_si128((void *)both, _mm_unpacklo_epi8(x, y));
    _mm_storeu_si128((void *)(both + TILE), _mm_unpackhi_epi8(x, y));
#elif defined(__ARM_NEON)
    const uint8x16x2_t zipped = vzipq_u8(vld1q_u8(a), vld1q_u8(b));
    vst1q_u8(both, zipped.val[0]);
    vst1q_u8(both + TILE, zipped.val[1]);
#else
    for (size_t i = 0; i < TILE; i++)
        both[2 * i] = a[i], both[2 * i + 1] = b[i];
#endif
}

/* Interleaving the two halves of a tile four times transposes it. */
INLINE void transpose(const uint8_t *from, size_t rows, size_t columns, uint8_t *to)
{
    for (size_t top = 0; top < rows; top += TILE)
        for (size_t left = 0; left < columns; left += TILE) {
            uint8_t tiles[5][TILE * TILE];
#pragma GCC unroll 16
            for (size_t row = 0; row < TILE; row++)
                memcpy(tiles[0] + row * TILE, from + (top + row) * columns + left, TILE);
#pragma GCC unroll 32
            for (size_t i = 0; i < 4 * TILE / 2; i++) {
                const size_t turn = i / (TILE / 2), at = i % (TILE / 2) * TILE;
                interleave(tiles[turn] + at, tiles[turn] + at + TILE * TILE / 2, tiles[turn + 1] + 2 * at);
            }
#pragma GCC unroll 16
            for (size_t row = 0; row < TILE; row++)
                memcpy(to + (left + row) * rows + top, tiles[4] + row * TILE, TILE);
        }
}

/* ---- a picture ---- */

/* Filters a transposed strip of means, and writes it as LANES rows. */
INLINE void narrow(const Axis *columns, const uint8_t *means, uint8_t *filtered, uint8_t *rows)
{
    for (size_t column = 0; column < columns->outputs; column++) {
        const Window *window = columns->windows + column;
        filter(means + (window->first - columns->first) * LANES, LANES, window, filtered + column * LANES);
    }
    transpose(filtered, padded(columns->outputs), LANES, rows);
}

/* Writes the planes [channel][row][column] of means, with rows of `width` bytes. */
INLINE void read_planes(const Job *job, const Memory *memory, size_t width)
{
    const Axis *rows = &job->rows, *columns = &job->columns;
    const size_t length = padded(job->row_bytes);
    for (size_t top = 0; top < rows->count; top += LANES) {
        for (size_t row = top; row < smaller(top + LANES, rows->count); row++)
            average_long(job->pixels + (ptrdiff_t)start_of(rows, rows->first + row) * job->row_step, job->row_step,
                         pixels_in(rows, rows->first + row), job->row_bytes, memory->strip + (row - top) * length);
        transpose(memory->strip, LANES, length, memory->turned);
        for (size_t channel = 0; channel < job->channels; channel++) {
            const uint8_t *first = memory->turned + (job->origin + (ptrdiff_t)channel * job->channel_step) * LANES;
            const ptrdiff_t step = job->pixel_step * LANES;
            for (size_t column = 0; column < columns->count; column++)
                average_long(first + (ptrdiff_t)(column * columns->factor) * step, step,
                             pixels_in(columns, columns->first + column), LANES, memory->means + column * LANES);
            uint8_t *plane = memory->planes + (channel * padded(rows->count) + top) * width;
            if (job->is_height_first)
                transpose(memory->means, width, LANES, plane);
            else
                narrow(columns, memory->means, memory->filtered, plane);
        }
    }
}

INLINE void write_plane(const Job *job, const Memory *memory, const uint8_t *plane, size_t width, uint8_t *result)
{
    const Axis *rows = &job->rows, *columns = &job->columns;
    for (size_t top = 0; top < rows->outputs; top += LANES) {
        const size_t count = smaller(LANES, rows->outputs - top);
        for (size_t row = 0; row < count; row++) {
            const Window *window = rows->windows + top + row;
            for (size_t at = 0; at < width; at += LANES)
                filter(plane + (window->first - rows->first) * width + at, width, window, memory->strip + row * width + at);
        }
        if (job->is_height_first) {
            transpose(memory->strip, LANES, width, memory->means);
            narrow(columns, memory->means, memory->filtered, memory->strip);
        }
        for (size_t row = 0; row < count; row++)
            memcpy(result + (top + row) * columns->outputs, memory->strip + row * padded(columns->outputs), columns->outputs);
    }
}

/* Returns 0 if out of memory. */
INLINE int run(const Job *job)
{
    const Axis *rows = &job->rows, *columns = &job->columns;
    const size_t width = padded(job->is_height_first ? columns->count : columns->outputs);
    const size_t strip_bytes = LANES * padded(larger(job->row_bytes, larger(columns->count, columns->outputs)));
    const size_t plane_bytes = padded(rows->count) * width;
    uint8_t *all = aligned_alloc(LANES, 4 * strip_bytes + job->channels * plane_bytes); /* padding affects only padding */
    if (all == NULL)
        return 0;
    const Memory memory = {all, all + strip_bytes, all + 2 * strip_bytes, all + 3 * strip_bytes, all + 4 * strip_bytes};
    read_planes(job, &memory, width);
    for (size_t channel = 0; channel < job->channels; channel++)
        write_plane(job, &memory, memory.planes + channel * plane_bytes, width,
                    job->result + channel * rows->outputs * columns->outputs);
    free(all);
    return 1;
}

#ifdef __x86_64__
__attribute__((target("avx2"))) static int run_with_avx2(const Job *job)
{
    return run(job);
}

__attribute__((target("avx512f,avx512bw,avx512dq,avx512vl"))) static int run_with_avx512(const Job *job)
{
    return run(job);
}
#endif

static int run_fastest(const Job *job)
{
#ifdef __x86_64__
    if (__builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl"))
        return run_with_avx512(job);
    if (__builtin_cpu_supports("avx2"))
        return run_with_avx2(job);
#endif
    return run(job);
}

/* Like Pillow's `reducing_gap`, leaves out the means that are over 1.5 pixels of the result away from the box. */
static void trim(Axis *axis, size_t averaged)
{
    const double margin = 1.5 * ((axis->to - axis->from) / (double)axis->outputs);
    const size_t first = axis->from < margin ? 0 : (size_t)(axis->from - margin);
    axis->start = first * averaged;
    axis->end = smaller(axis->end, (size_t)ceil(axis->to + margin) * averaged);
    axis->from = (axis->from - (double)first) / (double)(axis->factor / averaged);
    axis->to = (axis->to - (double)first) / (double)(axis->factor / averaged);
}

/* Moves `pixels` to the lowest byte that is needed of the first row. */
static void find_bytes(Job *job)
{
    const Axis *columns = &job->columns;
    const size_t left = start_of(columns, columns->first), right = start_of(columns, columns->first + columns->count);
    const ptrdiff_t last_pixel = (ptrdiff_t)(right - left - 1) * job->pixel_step;
    const ptrdiff_t last_channel = (ptrdiff_t)(job->channels - 1) * job->channel_step;
    job->row_bytes = (size_t)(labs(last_pixel) + labs(last_channel) + 1);
    job->origin = -if_negative(last_pixel) - if_negative(last_channel);
    job->pixels += (ptrdiff_t)left * job->pixel_step - job->origin;
}

/* Returns whether it has written the result. */
static int shrink_if_possible(Job *job, int may_swap)
{
    Axis *rows = &job->rows, *columns = &job->columns;
    if (labs(job->pixel_step) > MOST_STEP || labs(job->channel_step) > 1 || rows->factor > MOST_AVERAGED ||
        columns->factor > MOST_AVERAGED || rows->outputs > MOST_SIDE || columns->outputs > MOST_SIDE)
        return 0;
    if (columns->factor > 1) {
        trim(rows, rows->factor);
        trim(columns, 1);
    }
    const double lost_rows = means_in(rows) - (double)rows->outputs;
    job->is_height_first = may_swap && lost_rows > 0 && lost_rows > 2 * (means_in(columns) - (double)columns->outputs);
    rows->windows = malloc((rows->outputs + columns->outputs) * sizeof(Window));
    if (rows->windows == NULL)
        return 0;
    columns->windows = rows->windows + rows->outputs;
    int is_done = 0;
    if (place_windows(rows) && place_windows(columns)) {
        find_bytes(job);
        is_done = run_fastest(job);
    }
    free(rows->windows);
    return is_done;
}

/* ---- the module ---- */

static int is_cube_of_bytes(const Py_buffer *array)
{
    return array->ndim == 3 && array->itemsize == 1 && array->len > 0;
}

static int is_inside(const Axis *axis, size_t averaged)
{
    return 0 <= axis->from && axis->from < axis->to && axis->to * (double)averaged <= (double)axis->end;
}

/* Completes the job. Returns what was expected if the arguments are wrong, otherwise NULL. */
static const char *describe(Job *job, const Py_buffer *pixels, const Py_buffer *result, int columns, int rows)
{
    if (!is_cube_of_bytes(pixels) || !is_cube_of_bytes(result) || pixels->shape[2] != result->shape[0] ||
        result->shape[0] > MOST_CHANNELS)
        return "uint8[H, W, C] and uint8[C, h, w], with 1 to 3 channels";
    if (rows < 1 || columns < 1)
        return "positive factors";
    job->pixels = pixels->buf;
    job->result = result->buf;
    job->channels = (size_t)result->shape[0];
    job->row_step = pixels->strides[0];
    job->pixel_step = pixels->strides[1];
    job->channel_step = job->channels > 1 ? pixels->strides[2] : 0;
    job->rows.end = (size_t)pixels->shape[0], job->columns.end = (size_t)pixels->shape[1];
    job->rows.outputs = (size_t)result->shape[1], job->columns.outputs = (size_t)result->shape[2];
    job->rows.factor = (size_t)rows, job->columns.factor = (size_t)columns;
    return is_inside(&job->rows, job->rows.factor) && is_inside(&job->columns, 1) ? NULL : "a box inside the picture";
}

static PyObject *shrink(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *given, *wanted;
    Py_buffer pixels, result;
    Job job = {0};
    int columns, rows, may_swap, is_done = 0;
    if (!PyArg_ParseTuple(arguments, "OO(ii)(dddd)p", &given, &wanted, &columns, &rows, &job.columns.from,
                          &job.rows.from, &job.columns.to, &job.rows.to, &may_swap) ||
        PyObject_GetBuffer(given, &pixels, PyBUF_STRIDES) != 0)
        return NULL;
    if (PyObject_GetBuffer(wanted, &result, PyBUF_ND | PyBUF_WRITABLE) != 0) {
        PyBuffer_Release(&pixels);
        return NULL;
    }
    const char *expected = describe(&job, &pixels, &result, columns, rows);
    if (expected == NULL) {
        Py_BEGIN_ALLOW_THREADS
        is_done = shrink_if_possible(&job, may_swap);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&pixels);
    PyBuffer_Release(&result);
    return expected == NULL ? PyBool_FromLong(is_done) : PyErr_Format(PyExc_ValueError, "expected %s", expected);
}

static PyMethodDef methods[] = {{"shrink", shrink, METH_VARARGS, "See _shrink.pyi."}, {NULL, NULL, 0, NULL}};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "bitfleet.datasets._shrink", .m_methods = methods};

PyMODINIT_FUNC PyInit__shrink(void);
PyMODINIT_FUNC PyInit__shrink(void)
{
    return PyModuleDef_Init(&definition);
}
