/* Max pooling. Of equal values the first is chosen, as in PyTorch; ties are common between codes. */

#include <math.h>

#include "vectors.h"
#include "windows.h"

typedef struct {
    Window window;
    Values x;
    void *out;
    uint8_t *chosen;
} Pooling;

static void pool_task(const void *of, size_t picture, float *scratch)
{
    (void)scratch;
    const Pooling job = *(const Pooling *)of;
    const Window *w = &job.window;
    const Values x = {.at = job.x.at, .coded = job.x.coded, .step = 1};
    size_t taps[MOST_TAPS], count = w->rows * w->columns, area = w->out_height * w->out_width;
    for (size_t pixel = 0; pixel < area; pixel++) {
        size_t at = (picture * area + pixel) * w->channels;
        find_taps(w, picture, pixel, taps);
        ACROSS(w->channels, c, n, {
            V best = all(-INFINITY);
            V chosen = all(0);
            for (size_t t = 0; t < count; t++)
                if (taps[t] != OUTSIDE) {
                    V v = read_values(x, taps[t] + c, n);
                    chosen = either(v > best, all((float)(int)t), chosen);
                    best = above(best, v);
                }
            if (x.coded)
                store_some_bytes((uint8_t *)job.out + at + c, truncated(above(best, all(0))), n);
            else
                store_some((float *)job.out + at + c, best, n);
            if (job.chosen)
                store_some_bytes(job.chosen + at + c, truncated(chosen), n);
        });
    }
}

static void unpool_task(const void *of, size_t picture, float *scratch)
{
    (void)scratch;
    const Pooling job = *(const Pooling *)of;
    const Window *w = &job.window;
    size_t taps[MOST_TAPS], count = w->rows * w->columns, area = w->out_height * w->out_width;
    size_t inputs = w->height * w->width * w->channels;
    float *out = job.out;
    memset(out + picture * inputs, 0, inputs * sizeof *out);
    for (size_t pixel = 0; pixel < area; pixel++) {
        size_t at = (picture * area + pixel) * w->channels;
        find_taps(w, picture, pixel, taps);
        ACROSS(w->channels, c, n, {
            V gradient = read_values(job.x, at + c, n);
            Ints chosen = load_some_bytes(job.chosen + at + c, n);
            for (size_t t = 0; t < count; t++)
                if (taps[t] != OUTSIDE)
                    store_some(out + taps[t] + c, load_some(out + taps[t] + c, n) + only(chosen == (int)t, gradient), n);
        });
    }
}

static size_t pooling_work(const Window *w)
{
    return w->pictures * w->height * w->width * w->channels;
}

static void pool(Team team, const Window *w, Values x, void *out, uint8_t *chosen)
{
    in_parallel(team, pool_task, &(Pooling){*w, x, out, chosen}, w->pictures, pooling_work(w));
}

static void unpool(Team team, const Window *w, const float *gradient, const uint8_t *chosen, float *out)
{
    Pooling job = {*w, {.at = gradient}, out, (uint8_t *)chosen};
    in_parallel(team, unpool_task, &job, w->pictures, pooling_work(w));
}
