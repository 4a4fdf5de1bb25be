/* 3×3 convolutions of stride 1 with a quarter of the products (`transforms.h`), as 25 or 36 products of matrices.
 *
 * Transformed weights take four times the memory, so they are never kept. Each block of tiles transforms them again,
 * one chunk of a panel at a time, which costs a few percent and keeps them in the cache.
 */

#include "products.h"
#include "transforms.h"

enum {
    CHUNK = 64,                        /* channels at a time */
    MOST_TILES = 96,                   /* at a time */
    TILE_ROOM = 1 << 15,               /* the limit on tiles × channels */
    WIDEST = TILE_ROOM / (2 * TALL),   /* more channels would leave too few tiles to pay for the weights' transform */
    APART = 16,                        /* floats between the points' matrices, which would share places in the cache */
    FILTERS = CHUNK * PANEL + APART,   /* floats of one matrix of weights */
    SUMS = MOST_TILES * PANEL + APART, /* floats of one matrix of outputs */
};

/* A thread's scratch. */
typedef struct {
    float filters[MOST_POINTS * FILTERS];
    float sums[MOST_POINTS * SUMS];
    float transposed[9 * CHUNK * PANEL];
    float inputs[MOST_POINTS * (TILE_ROOM + (WIDEST / CHUNK + 1) * APART)]; /* [chunks][points][tiles][channels] */
} Tiles;

_Static_assert(sizeof(Tiles) <= SCRATCH * sizeof(float), "the tiles must fit into a thread's scratch");

typedef struct {
    size_t picture, top, left;
} Corner;

static size_t points_of(size_t tile)
{
    return (tile + 2) * (tile + 2);
}

static size_t tiles_of(const Window *w, size_t tile)
{
    return w->pictures * parts_of(w->out_height, tile) * parts_of(w->out_width, tile);
}

/* Larger tiles need fewer products, unless they reach far beyond a small map, such as one of 6×6. */
static size_t best_tile(const Window *w)
{
    return tiles_of(w, 3) * points_of(3) < tiles_of(w, 4) * points_of(4) ? 3 : 4;
}

static bool suits_winograd(const Window *w)
{
    return w->rows == 3 && w->columns == 3 && w->stride == 1 && w->padding <= 2 && w->channels % 8 == 0 &&
           w->outputs % 8 == 0 && w->channels <= WIDEST && w->outputs <= WIDEST && w->out_height * w->out_width > 4;
}

static size_t divide_tiles(Convolution *job)
{
    size_t chunks = parts_of(job->window.channels, CHUNK);
    size_t most = chunks == 1 ? MOST_TILES / 2 : least(MOST_TILES, TILE_ROOM / CHUNK / chunks);
    job->tile = best_tile(&job->window);
    return divide(job, tiles_of(&job->window, job->tile), most);
}

static Corner corner_of(const Convolution *job, size_t tile)
{
    size_t across = parts_of(job->window.out_width, job->tile), down = parts_of(job->window.out_height, job->tile);
    return (Corner){tile / across / down, tile / across % down * job->tile, tile % across * job->tile};
}

static size_t span_of(const Convolution *job)
{
    return least(CHUNK, job->window.channels);
}

/* The floats between two points' matrices of inputs. */
static size_t inputs_apart(const Convolution *job)
{
    return job->block * span_of(job) + APART;
}

static float *inputs_of(const Convolution *job, Tiles *scratch, size_t channel)
{
    return scratch->inputs + channel / CHUNK * MOST_POINTS * inputs_apart(job) + channel % CHUNK;
}

static void transform_inputs(const Convolution *job, size_t first, size_t tiles, Tiles *scratch)
{
    const Window w = job->window;
    const Values x = job->x;
    const size_t apart = inputs_apart(job), bytes = x.coded ? 1 : sizeof(float);
    memset(scratch->transposed, x.coded ? x.border : 0, w.channels * bytes); /* a pixel of the padding */
    for (size_t tile = 0; tile < tiles; tile++) {
        Corner corner = corner_of(job, first + tile);
        const void *pixel[6][6];
        for (size_t i = 0, y = corner.top - w.padding; i < job->tile + 2; i++, y++)
            for (size_t j = 0, column = corner.left - w.padding; j < job->tile + 2; j++, column++) {
                size_t at = ((corner.picture * w.height + y) * w.width + column) * w.channels * bytes;
                pixel[i][j] = y < w.height && column < w.width ? (const char *)x.at + at : (const void *)scratch->transposed;
            }
        for (size_t c = 0; c < w.channels; c += LANES) {
            float *to = inputs_of(job, scratch, c) + tile * span_of(job);
            if (x.coded)
                TRANSFORM(job->tile, by_b_transposed, SIDE, SIDE,
                          floats(load_bytes((const uint8_t *)pixel[i][j] + c) - x.zero),
                          (store(to, value), to += apart));
            else
                TRANSFORM(job->tile, by_b_transposed, SIDE, SIDE, load((const float *)pixel[i][j] + c),
                          (store(to, value), to += apart));
        }
    }
}

/* Codes are transformed as integers, which is exact. Their step is applied to the results. */
static float step_of(const Convolution *job)
{
    return job->x.coded ? job->x.step : 1;
}

/* Transform the weights between one panel of outputs and `depth` channels, from `channel` on. */
static void transform_weights(const Convolution *job, size_t output, size_t channel, size_t depth, Tiles *scratch)
{
    const Window *w = &job->window;
    const float *from = scratch->transposed;
    size_t tap = CHUNK * PANEL;
    if (job->transposed) /* this convolution's channels are the weight's outputs, and its window is mirrored */
        for (size_t c = 0; c < depth; c += PANEL)
            for (size_t t = 0; t < 9; t++)
                transpose_block(job->weight + (channel + c) * 9 * w->outputs + (t * w->outputs + output) * PANEL,
                           w->outputs - output, scratch->transposed + (8 - t) * tap + c * PANEL);
    else
        from = job->weight + output * 9 * w->channels + channel * PANEL, tap = w->channels * PANEL;
    for (size_t at = 0; at < depth * PANEL; at += LANES)
        TRANSFORM(job->tile, by_g, 3, SIDE, load(from + (3 * i + j) * tap + at),
                  store(scratch->filters + (SIDE * i + j) * FILTERS + at, value));
}

static void transform_outputs(const Convolution *job, size_t first, size_t tiles, size_t output, Tiles *scratch)
{
    const Window w = job->window;
    const float step = step_of(job);
    for (size_t tile = 0; tile < tiles; tile++) {
        Corner corner = corner_of(job, first + tile);
        size_t rows = w.out_height - corner.top, columns = w.out_width - corner.left;
        float *to = job->out + ((corner.picture * w.out_height + corner.top) * w.out_width + corner.left) * w.outputs;
        for (size_t o = 0; o < least(PANEL, w.outputs - output); o += LANES)
            TRANSFORM(job->tile, by_a_transposed, SIDE, TILE,
                      load(scratch->sums + (SIDE * i + j) * SUMS + tile * PANEL + o), {
                          if (i < rows && j < columns)
                              store(to + (i * w.out_width + j) * w.outputs + output + o, value * step);
                      });
    }
}

/* Fetch a tile's outputs while products are computed. Otherwise every store of `transform_outputs` waits for memory. */
INLINED void prefetch_outputs(const Convolution *job, size_t tile, size_t output)
{
    const Window *w = &job->window;
    Corner corner = corner_of(job, tile);
    const float *picture = job->out + corner.picture * w->out_height * w->out_width * w->outputs + output;
    for (size_t y = corner.top; y < least(corner.top + job->tile, w->out_height); y++)
        for (size_t x = corner.left; x < least(corner.left + job->tile, w->out_width); x++)
            __builtin_prefetch(picture + (y * w->out_width + x) * w->outputs, 1, 2);
}

static void winograd_forward_task(const void *of, size_t number, float *memory)
{
    const Convolution *job = of;
    const size_t channels = job->window.channels, panels = parts_of(job->window.outputs, PANEL);
    const size_t points = points_of(job->tile);
    size_t first = number / job->groups * job->block, tiles = least(job->block, job->count - first);
    size_t group = number % job->groups, end_panel = first_of(group + 1, job->groups, panels);
    Tiles *scratch = (Tiles *)memory;
    transform_inputs(job, first, tiles, scratch);
    for (size_t panel = first_of(group, job->groups, panels); panel < end_panel; panel++) {
        for (size_t c = 0; c < channels; c += CHUNK) {
            size_t depth = least(CHUNK, channels - c);
            transform_weights(job, panel * PANEL, c, depth, scratch);
            for (size_t point = 0; point < points; point++) {
                for (size_t tile = point; c + depth == channels && tile < tiles; tile += points)
                    prefetch_outputs(job, first + tile, panel * PANEL);
                Matrix inputs = {inputs_of(job, scratch, c) + point * inputs_apart(job), span_of(job), 1};
                float *sums = scratch->sums + point * SUMS;
                multiply(inputs, tiles, scratch->filters + point * FILTERS, depth, sums, PANEL, c > 0);
            }
        }
        transform_outputs(job, first, tiles, panel * PANEL, scratch);
    }
}

static void winograd_forward(Team team, Convolution *job)
{
    size_t blocks = divide_tiles(job);
    job->groups = groups_for(team, blocks, parts_of(job->window.outputs, PANEL));
    in_parallel(team, winograd_forward_task, job, blocks * job->groups, work_of(&job->window) / 3);
}

/* The gradient of the inputs is a convolution of the outputs' gradient. */
static void winograd_inputs(Team team, Convolution *job)
{
    const Window was = job->window;
    Window *w = &job->window;
    w->height = was.out_height, w->width = was.out_width, w->channels = was.outputs;
    w->out_height = was.height, w->out_width = was.width, w->outputs = was.channels;
    w->padding = 2 - was.padding;
    job->x = (Values){.at = job->gradient};
    job->transposed = true;
    winograd_forward(team, job);
}

static void transform_gradients(const Convolution *job, size_t first, size_t tiles, size_t output, Tiles *scratch)
{
    const Window w = job->window;
    for (size_t tile = 0; tile < tiles; tile++) {
        Corner corner = corner_of(job, first + tile);
        size_t at = ((corner.picture * w.out_height + corner.top) * w.out_width + corner.left) * w.outputs + output;
        const float *from = job->gradient + at;
        for (size_t o = 0; o < PANEL; o += LANES) {
            size_t rows = output + o < w.outputs ? w.out_height - corner.top : 0, columns = w.out_width - corner.left;
            TRANSFORM(job->tile, by_a, TILE, SIDE,
                      i < rows && j < columns ? load(from + (i * w.out_width + j) * w.outputs + o) : all(0),
                      store(scratch->sums + (SIDE * i + j) * SUMS + tile * PANEL + o, value));
        }
    }
}

/* Transform the gradients of `depth` channels' filters back, and add them to those of earlier blocks if `add`. */
static void collect_filters(const Convolution *job, size_t depth, float *to, bool add, const Tiles *scratch)
{
    const size_t tap = job->window.channels * PANEL;
    const float step = step_of(job);
    for (size_t at = 0; at < depth * PANEL; at += LANES)
        TRANSFORM(job->tile, by_g_transposed, SIDE, 3, load(scratch->filters + (SIDE * i + j) * FILTERS + at), {
            float *sum = to + (3 * i + j) * tap + at;
            store(sum, add ? plus(load(sum), step, value) : value * step);
        });
}

/* A task has one group of panels, and one slice of the tiles. */
static void winograd_weights_task(const void *of, size_t number, float *memory)
{
    const Convolution *job = of;
    const size_t channels = job->window.channels, panels = parts_of(job->window.outputs, PANEL);
    const size_t points = points_of(job->tile);
    size_t group = number % job->groups, slice = number / job->groups, blocks = parts_of(job->count, job->block);
    size_t begin = first_of(slice, job->slices, blocks), end = first_of(slice + 1, job->slices, blocks);
    size_t end_panel = first_of(group + 1, job->groups, panels);
    Tiles *scratch = (Tiles *)memory;
    for (size_t block = begin; block < end; block++) {
        size_t first = block * job->block, tiles = least(job->block, job->count - first);
        transform_inputs(job, first, tiles, scratch);
        for (size_t panel = first_of(group, job->groups, panels); panel < end_panel; panel++) {
            transform_gradients(job, first, tiles, panel * PANEL, scratch);
            for (size_t c = 0; c < channels; c += CHUNK) {
                size_t depth = least(CHUNK, channels - c);
                for (size_t point = 0; point < points; point++) {
                    Matrix inputs = {inputs_of(job, scratch, c) + point * inputs_apart(job), 1, span_of(job)};
                    float *filters = scratch->filters + point * FILTERS;
                    multiply(inputs, depth, scratch->sums + point * SUMS, tiles, filters, PANEL, false);
                }
                collect_filters(job, depth, gradient_of_slice(job, slice) + (panel * 9 * channels + c) * PANEL,
                                block > begin, scratch);
            }
        }
    }
}

static void winograd_weights(Team team, Convolution *job)
{
    choose_slices(team, job, divide_tiles(job));
    job->groups = groups_for(team, job->slices, parts_of(job->window.outputs, PANEL));
    in_parallel(team, winograd_weights_task, job, job->slices * job->groups, work_of(&job->window) / 3);
    add_slices(job);
}
