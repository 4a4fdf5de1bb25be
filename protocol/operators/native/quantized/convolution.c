/* Code that all paths share: preparing a layer, and the loops over pictures, output blocks and pixels. */

#include "convolution.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

/* The paths of this build. If the processor supports none, ONNX Runtime's own convolutions are used. */
#ifdef __x86_64__
extern const Path convolution_avx512, convolution_avx2;
#endif
#ifdef __aarch64__
extern const Path convolution_dot, convolution_neon;
#endif

const Path *const convolution_paths[] = {
#ifdef __x86_64__
    &convolution_avx512,
    &convolution_avx2,
#endif
#ifdef __aarch64__
    &convolution_dot,
    &convolution_neon,
#endif
    NULL,
};

const char *convolution_fault(const Definition *d)
{
    if (d->channels == 0 || d->outputs == 0 || d->rows == 0 || d->columns == 0 || !d->row_stride || !d->column_stride)
        return "expected channels, outputs, a window and strides";
    if (d->top >= d->rows || d->bottom >= d->rows || d->left >= d->columns || d->right >= d->columns)
        return "padding: expected less than the window";
    if (d->channels > LARGEST_WINDOW || d->rows > LARGEST_WINDOW || d->columns > LARGEST_WINDOW ||
        d->rows * d->columns > LARGEST_WINDOW || d->rows * d->columns * d->channels > LARGEST_WINDOW)
        return "window: expected at most 65535 weights";
    for (size_t i = 0; i < d->outputs * d->channels * d->rows * d->columns; i++)
        if (abs(d->weight[i]) > LARGEST_WEIGHT)
            return "weights: expected at most 64";
    if (d->x_zero < 0 || d->x_zero > d->x_high || d->x_high > 255)
        return "activations: expected 0 <= zero point <= highest <= 255";
    if (d->low < 0 || d->low > d->high || d->high > 255 || d->y_zero < 0 || d->y_zero > 255)
        return "output: expected 0 <= low <= high <= 255 and a zero point of 8 bits";
    for (int i = 0; d->recode != NULL && i < 256; i++)
        if (d->recode[i] < d->recode[i ? i - 1 : 0] || d->recode[i] - d->recode[0] >= LEVELS)
            return "recoding: expected at most 16 levels that never fall";
    return NULL;
}

int convolution_rounded(float level, int low, int high)
{
    level = level > (float)low ? level : (float)low;
    return (int)rintf(level < (float)high ? level : (float)high);
}

/* Finds the largest weight, and whether the weights can be split into planes of signs. */
static void measure(const Definition *d, Layer *layer)
{
    size_t count = d->outputs * d->channels * d->rows * d->columns;
    int least = 128;
    for (size_t i = 0; i < count; i++) {
        int size = abs(d->weight[i]);
        least = size < least ? size : least;
        layer->largest = size > layer->largest ? size : layer->largest;
    }
    layer->planes = least == 0 ? 0 : layer->largest == least ? 1 : layer->largest == 3 * least ? 2 : 0;
    for (size_t i = 0; i < count && layer->planes == 2; i++)
        if (abs(d->weight[i]) != least && abs(d->weight[i]) != 3 * least)
            layer->planes = 0;
    layer->unit = layer->planes ? least : 1;
    layer->largest /= layer->unit;
}

/* The byte lane of an output, chosen so that the sums are in order after the 16-bit words are split. */
static size_t lane_of(size_t output, size_t lanes)
{
    size_t half = lanes / 2, within = output % lanes;
    return output / lanes * lanes + within % half * 2 + within / half;
}

static void pack(const Definition *d, const Layer *layer)
{
    size_t group = layer->method->group;
    const int8_t *weight = d->weight;
    uint8_t in_units[256];
    for (int i = 0; i < 256; i++)
        in_units[i] = (uint8_t)((i + INT8_MIN) / layer->unit);
    memset(layer->packed, 0, layer->blocks * layer->block_bytes);
    for (size_t o = 0; o < d->outputs; o++) {
        uint8_t *block = layer->packed + o / BLOCK * layer->block_bytes;
        size_t lane = lane_of(o % BLOCK, layer->path->lanes);
        for (size_t c = 0; c < d->channels; c++)
            for (size_t place = 0; place < d->rows * d->columns; place++, weight++) {
                size_t in_row = place % d->columns * layer->pixel + c, within = in_row % group;
                size_t step = place / d->columns * layer->steps + in_row / group;
                if (layer->planes) {
                    int upper = *weight > 0; /* with two planes, the sign that is worth 2 */
                    int lower = layer->planes == 1 ? upper : *weight == 3 * layer->unit || *weight == -layer->unit;
                    block[step * BLOCK + lane] |= (uint8_t)(lower << within);
                    if (layer->planes == 2)
                        block[layer->block_bytes / 2 + step * BLOCK + lane] |= (uint8_t)(upper << within);
                } else {
                    block[(step * BLOCK + o % BLOCK) * group + within] = in_units[*weight - INT8_MIN];
                }
            }
    }
}

enum {
    FEW_OUTPUTS = 32,   /* the fewest outputs for which a table is worth building */
    FEW_CHANNELS = 256, /* with more channels, pictures are usually so small that tables beat tiles */
    FEW_STEPS = 4,      /* pairs are faster if 16 bits cannot hold the products of this many steps */
};

Layer *convolution_prepare(const Definition *d, const Path *path)
{
    Layer *layer = malloc(sizeof *layer);
    if (layer == NULL)
        return NULL;
    *layer = (Layer){
        .path = path, .channels = d->channels, .outputs = d->outputs,
        .blocks = (d->outputs + BLOCK - 1) / BLOCK, .rows = d->rows, .columns = d->columns,
        .row_stride = d->row_stride, .column_stride = d->column_stride, .top = d->top, .left = d->left,
        .bottom = d->bottom, .right = d->right, .x_zero = d->x_zero, .x_high = d->x_high,
        .y_zero = d->y_zero, .low = d->low, .high = d->high, .has_shortcut = d->has_shortcut,
        .shortcut_zero = d->shortcut_zero, .sum_zero = d->sum_zero, .has_recode = d->recode != NULL,
        .halves = d->x_high > LARGEST_HALF ? 2 : 1,
    };
    for (int i = 0; d->recode != NULL && i < 256; i++)
        for (int level = LEVELS - 1; level > d->recode[i] - d->recode[0]; level--)
            layer->last[level] = (uint8_t)i;
    layer->least = d->recode != NULL ? d->recode[0] : 0;
    measure(d, layer);
    size_t looks = (size_t)(layer->planes * layer->halves);
    const int in_tiles = tiles_fit(d, layer);
    if (looks > path->most_looks || d->outputs < looks * FEW_OUTPUTS ||
        (looks == path->most_looks && in_tiles && d->channels <= FEW_CHANNELS))
        layer->planes = 0; /* products take less time */
    else if (layer->planes && 2 * d->outputs <= path->lanes && path->narrower != NULL)
        layer->path = path = path->narrower;
    layer->method = layer->planes ? &path->tables : &path->products;
    if (!layer->planes)
        layer->halves = 1, layer->origin = path->is_signed && d->x_high > INT8_MAX ? -INT8_MIN : 0;
    size_t group = layer->method->group, all = layer->blocks * BLOCK;
    layer->pixel = layer->planes ? (d->channels + group - 1) / group * group : d->channels;
    layer->steps = (d->columns * layer->pixel + group - 1) / group;
    int in_pairs = !layer->planes && !path->is_signed && 2 * FEW_STEPS * d->x_high * layer->largest > INT16_MAX;
    layer->steps += in_pairs && layer->steps % 2;
    layer->block_bytes = d->rows * layer->steps * BLOCK * (layer->planes ? (size_t)layer->planes : group);
    layer->offset = calloc(all, sizeof *layer->offset);
    layer->factor = calloc(all, sizeof *layer->factor);
    layer->packed = aligned_alloc(BLOCK, layer->blocks * layer->block_bytes);
    layer->excess_end = calloc(layer->blocks, sizeof *layer->excess_end);
    layer->has_tiles = in_tiles && !layer->planes;
    if (layer->offset == NULL || layer->factor == NULL || layer->packed == NULL || layer->excess_end == NULL ||
        (layer->has_tiles && !tiles_measure_lift(d, layer))) {
        layer_release(layer);
        return NULL;
    }
    pack(d, layer);
    if (in_pairs && !pairs_fit(layer))
        pack(d, layer);
    size_t window = d->channels * d->rows * d->columns;
    for (size_t o = 0; o < d->outputs; o++) {
        int32_t sum = 0;
        for (size_t i = 0; i < window; i++)
            sum += d->weight[o * window + i];
        layer->offset[o] = (uint32_t)d->bias[o] - (uint32_t)((d->x_zero - layer->origin) * sum);
        float unit = d->x_scale * d->weight_scale[o];
        layer->factor[o] = unit / d->y_scale;
    }
    return layer;
}

void layer_release(Layer *layer)
{
    if (layer != NULL)
        free(layer->offset), free(layer->factor), free(layer->packed), free(layer->excess), free(layer->excess_end),
            free(layer->lifted), free(layer);
}

static size_t windows(size_t padded, size_t window, size_t stride)
{
    return padded < window ? 0 : (padded - window) / stride + 1;
}

size_t layer_height(const Layer *layer, size_t height)
{
    return windows(layer->top + height + layer->bottom, layer->rows, layer->row_stride);
}

size_t layer_width(const Layer *layer, size_t width)
{
    return windows(layer->left + width + layer->right, layer->columns, layer->column_stride);
}

typedef struct {
    const Layer *layer;
    const uint8_t *x, *shortcut;
    uint8_t *y;
    uint8_t *recoded; /* buffer for the recoded pictures */
    uint8_t *outside; /* a prepared pixel of x_zero */
    uint32_t *totals; /* per row and column of the padded picture: the sum of the activations in one window row */
    size_t height, width, columns, out_width;
    size_t out_rows, bands, band_rows; /* of the pictures that are computed together */
    Picture picture;
} Run;

static void fill_outside(const Run *run, uint8_t *row, uint32_t *totals, size_t first, size_t end)
{
    const Picture *picture = &run->picture;
    for (size_t column = first; column < end; column++) {
        for (int half = 0; half < run->layer->halves; half++)
            memcpy(row + column * picture->pixel_bytes + (size_t)half * picture->half_bytes,
                   run->outside + (size_t)half * picture->pixel_bytes, picture->pixel_bytes);
        totals[column] = (uint32_t)run->layer->x_zero * (uint32_t)run->layer->channels;
    }
}

static const uint8_t *recode_row(const Run *run, size_t row)
{
    const Layer *layer = run->layer;
    size_t bytes = run->width * layer->channels;
    const uint8_t *x = run->x + row * bytes;
    if (!layer->has_recode)
        return x;
    uint8_t *recoded = run->recoded + row * bytes;
    layer->path->recode(layer, x, bytes, recoded);
    return recoded;
}

/* Prepares one row of the padded pictures. */
static void prepare_row(void *state, size_t number)
{
    const Run *run = state;
    const Layer *layer = run->layer;
    const Picture *picture = &run->picture;
    const size_t row = number % picture->rows;
    if (row % layer->row_stride >= layer->rows)
        return; /* no window reads it */
    uint8_t *to = picture->bytes + number * picture->row_bytes;
    uint32_t *totals = run->totals + number * run->columns;
    int inside = row >= layer->top && row - layer->top < run->height;
    fill_outside(run, to, totals, 0, inside ? layer->left : run->columns);
    if (inside) {
        const uint8_t *x = recode_row(run, number / picture->rows * run->height + row - layer->top);
        fill_outside(run, to, totals, layer->left + run->width, run->columns);
        if (layer->columns >= layer->column_stride)
            layer->method->prepare(layer, picture, x, run->width, to + layer->left * picture->pixel_bytes,
                                   totals + layer->left);
        else /* the stride skips some columns */
            for (size_t column = layer->left; column < layer->left + run->width; column++, x += layer->channels)
                if (column % layer->column_stride < layer->columns)
                    layer->method->prepare(layer, picture, x, 1, to + column * picture->pixel_bytes, totals + column);
    }
    for (size_t column = 0; layer->planes && column + layer->columns <= run->columns; column++)
        for (size_t i = 1; i < layer->columns; i++)
            totals[column] += totals[column + i];
}

/* Tables sum the activations whose sign is +1. The signed sum is twice that, minus the sum of all activations. */
static uint32_t less_everything(const Run *run, size_t top, size_t column)
{
    const Layer *layer = run->layer;
    const uint32_t *total = run->totals + top * run->columns + column * layer->column_stride;
    uint32_t sum = 0;
    for (size_t r = 0; r < layer->rows; r++)
        sum += total[r * run->columns];
    return layer->planes == 2 ? -3 * sum : -sum;
}

/* Computes one block of outputs for a band of rows. */
static void compute_band(void *state, size_t number)
{
    const Run *run = state;
    const Layer *layer = run->layer;
    const Picture *picture = &run->picture;
    size_t block = number / run->bands, first = block * BLOCK, together = layer->method->pixels;
    size_t outputs = layer->outputs - first < BLOCK ? layer->outputs - first : BLOCK;
    size_t row = number % run->bands * run->band_rows, column = 0, at = row * run->out_width * layer->outputs + first;
    size_t rows = run->out_rows - row < run->band_rows ? run->out_rows - row : run->band_rows;
    if (layer->has_tiles &&
        tiles_compute(layer, picture, run->shortcut, run->y, run->out_width, block, row, row + rows))
        return;
    uint32_t sums[TILE][BLOCK] __attribute__((aligned(BLOCK)));
    for (size_t left = rows * run->out_width, top = top_of(layer, picture, row), here; left > 0; left -= here) {
        const uint8_t *window[TILE];
        uint32_t more[TILE];
        here = left < TILE ? left : TILE;
        size_t filled = (here + together - 1) / together * together;
        for (size_t p = 0; p < here; p++) {
            window[p] = picture->bytes + top * picture->row_bytes + column * layer->column_stride * picture->pixel_bytes;
            more[p] = layer->planes ? less_everything(run, top, column) : 0;
            if (++column == run->out_width)
                column = 0, top = top_of(layer, picture, ++row);
        }
        for (size_t p = here; p < filled; p++) /* their sums are not read */
            window[p] = window[0];
        layer->method->sum(layer, picture, window, filled, layer->packed + block * layer->block_bytes, outputs, sums);
        for (size_t p = 0; p < here; p++, at += layer->outputs)
            layer->path->finish(layer, first, outputs, sums[p], more[p], layer->has_shortcut ? run->shortcut + at : NULL,
                                run->y + at);
    }
}

/* If there may be more threads than blocks, rows are split into bands, as long as each band has enough work. */
enum { TASKS = 8, LEAST_PRODUCTS = 1 << 22 };

static void split_into_bands(Run *run, size_t out_rows)
{
    const Layer *layer = run->layer;
    size_t products = out_rows * run->out_width * layer->rows * layer->columns * layer->channels * layer->outputs;
    size_t wanted = (TASKS + layer->blocks - 1) / layer->blocks, worth = products / LEAST_PRODUCTS;
    size_t bands = worth < 1 ? 1 : worth < wanted ? worth : wanted;
    run->out_rows = out_rows;
    run->band_rows = (out_rows + bands - 1) / bands;
    run->band_rows += run->band_rows % 2; /* a tile has two rows */
    run->bands = (out_rows + run->band_rows - 1) / run->band_rows;
}

enum { ENOUGH_WINDOWS = 256 /* to pay for reading the weights; more would push the activations out of the cache */ };

int layer_run(const Layer *layer, const uint8_t *x, const uint8_t *shortcut, uint8_t *y, size_t pictures, size_t height,
              size_t width, ParallelFor parallel, void *context)
{
    Run run = {.layer = layer, .height = height, .width = width,
               .columns = layer->left + width + layer->right, .out_width = layer_width(layer, width),
               .picture = {.rows = layer->top + height + layer->bottom, .out_rows = layer_height(layer, height)}};
    Picture *picture = &run.picture;
    const size_t area = picture->out_rows * run.out_width;
    if (pictures == 0 || area == 0)
        return 0;
    size_t together = layer->planes || area >= ENOUGH_WINDOWS ? 1 : ENOUGH_WINDOWS / area;
    together = together < pictures ? together : pictures;
    picture->pixel_bytes = layer->pixel * layer->method->bytes;
    picture->row_bytes = run.columns * picture->pixel_bytes;
    const size_t halves = (size_t)layer->halves, rows = together * picture->rows;
    const size_t bytes = height * width * layer->channels, outputs = area * layer->outputs;
    uint8_t *zeros = malloc(layer->channels);
    /* The last steps may read beyond a window, and tiles a row and a pixel beyond the picture. */
    picture->bytes = malloc((rows * halves + 1) * picture->row_bytes + picture->pixel_bytes + 2 * GROUP);
    run.outside = malloc(picture->pixel_bytes * halves);
    run.totals = malloc(rows * run.columns * sizeof *run.totals);
    run.recoded = malloc(layer->has_recode ? together * bytes : 1);
    int failed = !zeros || !picture->bytes || !run.outside || !run.totals || !run.recoded;
    if (!failed) {
        memset(zeros, layer->x_zero, layer->channels);
        picture->half_bytes = picture->pixel_bytes;
        layer->method->prepare(layer, picture, zeros, 1, run.outside, run.totals);
        picture->half_bytes = rows * picture->row_bytes;
        for (size_t first = 0; first < pictures; first += together) {
            const size_t count = together < pictures - first ? together : pictures - first;
            run.x = x + first * bytes, run.y = y + first * outputs;
            run.shortcut = layer->has_shortcut ? shortcut + first * outputs : NULL;
            split_into_bands(&run, count * picture->out_rows);
            parallel(context, prepare_row, count * picture->rows, &run);
            parallel(context, compute_band, layer->blocks * run.bands, &run);
        }
    }
    free(zeros), free(picture->bytes), free(run.outside), free(run.totals), free(run.recoded);
    return -failed;
}
