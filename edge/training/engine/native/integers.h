/* Convolutions of codes with codes, in exact integers, over the whole batch.
 *
 * Four activations and four weights are multiplied at a time. Each row of a window is one run of bytes in a padded copy
 * of the input rows. Its weights are filled up with zeros to a multiple of four, so a run may be read beyond its end.
 */

#include "channels.h"
#include "products.h"
#include "weights.h"

enum {
    TOGETHER = BROAD == 1 ? 8 : 4, /* output pixels whose sums stay in registers */
    MOST_PIXELS = 96,              /* at a time */
    FEWEST_STEPS = 8,              /* for which narrow sums pay */
};

typedef BroadInts Sums[TOGETHER][BROAD];

typedef struct {
    Convolution convolution;
    Rounding rounding; /* `out` receives the codes, as bytes [panels][rows][steps][16][4] */
    float *totals;     /* of each output's codes */
    size_t narrow;     /* how many steps a narrow sum can take, or 0 */
} Coding;

static size_t run_of(const Window *w)
{
    return w->columns * w->channels;
}

static size_t steps_of(const Window *w)
{
    return parts_of(run_of(w), 4);
}

static float *codes_of(const Coding *job, size_t panel)
{
    const Window *w = &job->convolution.window;
    return job->rounding.out + panel * w->rows * steps_of(w) * PANEL;
}

static void code_task(const void *of, size_t panel, float *scratch)
{
    (void)scratch;
    const Coding *job = of;
    const Rounding grid = job->rounding;
    const size_t run = run_of(&job->convolution.window);
    const float *weight = grid.weight + panel * grid.size * PANEL, *step = grid.step + panel * PANEL;
    float *to = codes_of(job, panel);
    V totals[WIDE] = {0};
    for (size_t row = 0; row < job->convolution.window.rows; row++, weight += run * PANEL)
        for (size_t k = 0; k < run; k += 4, to += PANEL)
            UNROLL for (size_t v = 0; v < WIDE; v++) {
                Unsigned four = {0};
                UNROLL for (size_t i = 0; i < 4; i++)
                    if (k + i < run) {
                        V code = code_of(load(weight + (k + i) * PANEL + v * LANES) / load(step + v * LANES), &grid);
                        totals[v] += code;
                        four |= ((Unsigned)truncated(code) & 255) << 8 * i;
                    }
                store(to + v * LANES, (V)four);
            }
    UNROLL for (size_t v = 0; v < WIDE; v++) store(job->totals + panel * PANEL + v * LANES, totals[v]);
}

/* Copy `count` pixels of a padded input row, from column `left` on. Negative numbers have wrapped around. */
static void copy_padded(const Convolution *job, size_t picture, size_t y, size_t left, size_t count, uint8_t *to)
{
    const Window *w = &job->window;
    const size_t before = y >= w->height ? count : left < w->width ? 0 : least(-left, count);
    const size_t inside = before < count ? least(count - before, w->width - (left + before)) : 0;
    memset(to, job->x.border, before * w->channels);
    if (inside > 0)
        memcpy(to + before * w->channels,
               (const uint8_t *)job->x.at + ((picture * w->height + y) * w->width + left + before) * w->channels,
               inside * w->channels);
    memset(to + (before + inside) * w->channels, job->x.border, (count - before - inside) * w->channels);
    for (size_t i = 0; ORIGIN != 0 && i < count * w->channels; i += sizeof(Bytes))
        *(Bytes *)(to + i) -= ORIGIN;
}

/* The bytes between the copies for two rows of a window. */
static size_t copies_apart(const Window *w, size_t pixels)
{
    return pixels * (w->columns > w->stride ? w->columns : w->stride) * w->channels + sizeof(Bytes);
}

/* Copy what some output pixels read, and set where the first row of each one's window begins. */
static void copy_windows(const Convolution *job, size_t first, size_t pixels, uint8_t *to, const uint8_t **windows)
{
    const Window *w = &job->window;
    for (size_t done = 0, some; done < pixels; done += some) {
        size_t column = (first + done) % w->out_width, row = (first + done) / w->out_width;
        some = least(pixels - done, w->out_width - column);
        size_t count = (some - 1) * w->stride + w->columns;
        for (size_t i = 0; i < w->rows; i++)
            copy_padded(job, row / w->out_height, row % w->out_height * w->stride + i - w->padding,
                        column * w->stride - w->padding, count, to + i * copies_apart(w, job->block));
        for (size_t i = 0; i < some; i++)
            windows[done + i] = to + i * w->stride * w->channels;
        to += count * w->channels;
    }
    for (size_t i = pixels; i % TOGETHER; i++) /* their sums are not stored */
        windows[i] = windows[0];
}

INLINED BroadInts four_bytes(const uint8_t *from)
{
    int32_t four;
    memcpy(&four, from, sizeof four);
    return four + (BroadInts){0};
}

INLINED BroadInts load_integers(const float *panel, size_t vector)
{
    return (BroadInts)load_broad(panel + vector * BROAD_LANES);
}

/* Add the products of `steps` times four bytes of each window, from byte `at` on. */
INLINED void add_products(Sums sums, const uint8_t *const *windows, size_t at, const float *codes, size_t steps)
{
    for (size_t end = at + 4 * steps; at < end; at += 4, codes += PANEL)
        UNROLL for (size_t p = 0; p < TOGETHER; p++)
            UNROLL for (size_t v = 0; v < BROAD; v++)
                sums[p][v] = dotted(sums[p][v], four_bytes(windows[p] + at), load_integers(codes, v));
}

/* The same for small codes, in narrow sums of at most `most` steps. That takes half as many multiplications. */
__attribute__((noinline)) static void add_small_products(Sums sums, const uint8_t *const *windows, size_t at,
                                                         const float *codes, size_t steps, size_t most)
{
    for (const size_t last = at + 4 * steps; at < last;) {
        Narrow narrow[TOGETHER][BROAD] = {0};
        for (size_t end = least(last, at + 4 * most); at < end; at += 4, codes += PANEL)
            UNROLL for (size_t p = 0; p < TOGETHER; p++)
                UNROLL for (size_t v = 0; v < BROAD; v++)
                    narrow[p][v] = dotted_narrow(narrow[p][v], four_bytes(windows[p] + at), load_integers(codes, v));
        UNROLL for (size_t p = 0; p < TOGETHER; p++)
            UNROLL for (size_t v = 0; v < BROAD; v++) sums[p][v] += widened(narrow[p][v]);
    }
}

INLINED void multiply_codes(const Coding *job, const uint8_t *const *windows, size_t pixels, size_t panel, float *out,
                            const bool is_narrow)
{
    const Window *w = &job->convolution.window;
    const size_t rows = w->rows, steps = steps_of(w), apart = copies_apart(w, job->convolution.block);
    const size_t outputs = w->outputs, rest = outputs - panel * PANEL;
    float start[PANEL], factor[PANEL]; /* `start` holds integers */
    UNROLL for (size_t o = 0; o < PANEL; o += LANES) {
        V total = load(job->totals + panel * PANEL + o);
        store(start + o, (V)(truncated(only(total == total, total)) * (ORIGIN - job->convolution.x.zero)));
        store(factor + o, fused(total, all(0), load(job->rounding.factor + panel * PANEL + o))); /* keeps a NaN */
    }
    for (size_t first = 0; first < pixels; first += TOGETHER, windows += TOGETHER) {
        const float *codes = codes_of(job, panel);
        Sums sums;
        UNROLL for (size_t p = 0; p < TOGETHER; p++)
            UNROLL for (size_t v = 0; v < BROAD; v++) sums[p][v] = load_integers(start, v);
        for (size_t row = 0; row < rows; row++, codes += steps * PANEL)
            if (is_narrow)
                add_small_products(sums, windows, row * apart, codes, steps, job->narrow);
            else
                add_products(sums, windows, row * apart, codes, steps);
        UNROLL for (size_t p = 0; p < TOGETHER; p++)
            UNROLL for (size_t o = 0; o < PANEL; o += BROAD_LANES)
                if (first + p < pixels && o < rest) {
                    Broad sum = __builtin_convertvector(sums[p][o / BROAD_LANES], Broad);
                    store_some_broad(out + (first + p) * outputs + o, sum * load_broad(factor + o), rest - o);
                }
    }
}

static void codes_task(const void *of, size_t number, float *scratch)
{
    const Coding *job = of;
    const Convolution *c = &job->convolution;
    size_t first = number / c->groups * c->block, pixels = least(c->block, c->count - first);
    size_t group = number % c->groups, end = first_of(group + 1, c->groups, job->rounding.panels);
    const uint8_t *windows[MOST_PIXELS];
    float *sums = sums_at(c, first, scratch + MOST_PIXELS * MOST_FUSED_CHANNELS);
    copy_windows(c, first, pixels, (uint8_t *)scratch, windows);
    for (size_t panel = first_of(group, c->groups, job->rounding.panels); panel < end; panel++)
        if (HAS_NARROW_SUMS && job->narrow)
            multiply_codes(job, windows, pixels, panel, sums + panel * PANEL, true);
        else
            multiply_codes(job, windows, pixels, panel, sums + panel * PANEL, false);
    if (c->activation)
        activate_sums(c->activation, sums, first, pixels);
}

/* How many steps of two products fit into 16 bits with these activations, or 0 if too few. */
static size_t narrow_steps(const Window *w, Values x, const Rounding *grid)
{
    if (!HAS_NARROW_SUMS || steps_of(w) < FEWEST_STEPS)
        return 0;
    const uint8_t *codes = x.at;
    const size_t count = w->pictures * w->height * w->width * w->channels, whole = count - count % sizeof(Bytes);
    Bytes lanes = {0};
    for (size_t i = 0; i < whole; i += sizeof(Bytes))
        lanes |= *(const Bytes *)(codes + i);
    size_t largest = (size_t)x.border | 1; /* at least that of any code, since it has all their bits */
    for (size_t i = 0; i < sizeof(Bytes); i++)
        largest |= lanes[i] | (whole + i < count ? codes[whole + i] : 0);
    const size_t steps = INT16_MAX / (2 * largest * (size_t)grid->limit);
    return steps >= FEWEST_STEPS ? steps : 0;
}

static void convolve_codes(Team team, const Window *w, Values x, const Rounding *rounding, float *out,
                           const Activation *activation)
{
    Coding job = {{.window = *w, .x = x, .out = out, .activation = activation}, *rounding, team.scratch,
                  narrow_steps(w, x, rounding)};
    size_t fitting = SCRATCH * sizeof(float) / (w->rows * copies_apart(w, 1));
    size_t blocks = divide(&job.convolution, output_pixels(w), least(MOST_PIXELS, fitting));
    job.convolution.groups = activation ? 1 : groups_for(team, blocks, rounding->panels);
    in_parallel(team, code_task, &job, rounding->panels, weight_floats(w));
    in_parallel(team, codes_task, &job, blocks * job.convolution.groups, work_of(w) / 2);
}
