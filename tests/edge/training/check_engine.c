/* Checks the engine's kernels against their definitions on random shapes:  check CASES SEED
 *
 * Every array has exactly its size, so that a sanitizer sees each access beyond it. KERNELS names the table to check.
 */

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "checks.h"
#include "engine.h"

static Team one, three;
static void *held[256];
static size_t holding;

static void *bytes(size_t count)
{
    return held[holding++] = memset(malloc(count), 0xff, count); /* as floats, NaN */
}

static float *noise(size_t count)
{
    float *x = bytes(count * sizeof *x);
    for (size_t i = 0; i < count; i++)
        x[i] = (float)between(0, 2000) / 1000 - 1;
    return x;
}

static Values any_values(size_t count)
{
    if (next() % 2)
        return (Values){.at = noise(count)};
    uint8_t *codes = bytes(count);
    for (size_t i = 0; i < count; i++)
        codes[i] = (uint8_t)next();
    return (Values){codes, true, 1.0f / 128, (int)between(0, 255), (int)between(0, 255)};
}

static float real(Values x, size_t at)
{
    return x.coded ? (float)(((const uint8_t *)x.at)[at] - x.zero) * x.step : ((const float *)x.at)[at];
}

static double *zeros(size_t count)
{
    return memset(bytes(count * sizeof(double)), 0, count * sizeof(double));
}

static void expect(bool condition, const char *what)
{
    if (!condition)
        printf("%s: %s differs\n", KERNELS.name, what), exit(1);
}

static bool near(double found, double expected)
{
    return fabs(found - expected) <= 1e-4 * (1 + fabs(expected));
}

static void expect_close(const float *found, const double *expected, size_t count, const char *what)
{
    double error = 0, size = 0;
    for (size_t i = 0; i < count; i++)
        error += (found[i] - expected[i]) * (found[i] - expected[i]), size += expected[i] * expected[i];
    expect(error <= 1e-10 * size, what);
}

static Window any_window(size_t number)
{
    Window w = {between(1, 3), between(3, 11), between(3, 11), between(1, 20), 0, 0, between(1, 40), 3, 3, 1, next() % 2, false};
    switch (number % 7) {
    case 0: /* Winograd, with several blocks of tiles */
        w.pictures = between(4, 6), w.height += 8, w.width += 8, w.channels = 8, w.outputs = 8 * between(1, 3);
        break;
    case 1: /* Winograd, with several chunks of channels */
        w.pictures = 1, w.height = between(5, 6), w.channels = 8 * between(9, 10), w.outputs = 8 * between(9, 10);
        break;
    case 2: /* patches longer than a chunk */
        w.channels = between(22, 30), w.stride = between(1, 2);
        break;
    case 3: /* a linear layer with many outputs */
        w.rows = w.height = between(1, 2), w.columns = w.width = between(1, 3), w.padding = 0, w.outputs += 250;
        break;
    case 4:
        w.depthwise = true, w.outputs = w.channels, w.stride = between(1, 2);
        break;
    case 5: /* a stem, with several blocks of pixels */
        w.height += 14, w.width += 14, w.channels = between(1, 3), w.rows = w.columns = 7, w.stride = 2, w.padding = 3;
        break;
    default:
        w.rows = w.columns = 1, w.padding = 0, w.stride = between(1, 2);
    }
    w.out_height = (w.height + 2 * w.padding - w.rows) / w.stride + 1;
    w.out_width = (w.width + 2 * w.padding - w.columns) / w.stride + 1;
    return w;
}

/* The first channel of the input pixel under a tap of an output pixel's window, or -1 in the padding. */
static long under(const Window *w, size_t pixel, size_t tap)
{
    size_t y = pixel / w->out_width % w->out_height * w->stride + tap / w->columns - w->padding;
    size_t x = pixel % w->out_width * w->stride + tap % w->columns - w->padding, picture = pixel / w->out_width / w->out_height;
    return y < w->height && x < w->width ? (long)(((picture * w->height + y) * w->width + x) * w->channels) : -1;
}

static void check_convolution(Window w)
{
    size_t pixels = w.pictures * w.out_height * w.out_width, taps = w.rows * w.columns, depth = w.depthwise ? 1 : w.channels;
    size_t counts[3] = {pixels * w.outputs, w.pictures * w.height * w.width * w.channels,
                        parts_of(w.outputs, PANEL) * PANEL * taps * depth};
    Values x = any_values(counts[1]);
    const float *gradient = noise(counts[0]), *weight = noise(counts[2]);
    double *expected[3] = {zeros(counts[0]), zeros(counts[1]), zeros(counts[2])};
    for (size_t pixel = 0; pixel < pixels; pixel++)
        for (size_t tap = 0; tap < taps; tap++) {
            long at = under(&w, pixel, tap);
            for (size_t c = 0; c < depth; c++)
                for (size_t o = 0; o < w.outputs; o++) {
                    size_t input = at + (w.depthwise ? o : c), k = ((o / PANEL * taps + tap) * depth + c) * PANEL + o % PANEL;
                    double v = at >= 0 ? real(x, input) : (x.border - x.zero) * x.step, slope = gradient[pixel * w.outputs + o];
                    expected[0][pixel * w.outputs + o] += v * weight[k];
                    expected[2][k] += v * slope;
                    if (at >= 0)
                        expected[1][input] += slope * weight[k];
                }
        }
    for (int which = 0; which < 3; which++) {
        float *found[2] = {bytes(4 * counts[which]), bytes(4 * counts[which])};
        for (int transpose = 0; transpose < 2; transpose++)
            if (which == 0)
                KERNELS.convolve(transpose ? three : one, &w, x, weight, found[transpose], NULL);
            else if (which == 1)
                KERNELS.input_gradient(transpose ? three : one, &w, gradient, weight, found[transpose]);
            else
                KERNELS.weight_gradient(transpose ? three : one, &w, x, gradient, found[transpose]);
        const char *names[] = {"a convolution", "the gradient of inputs", "the gradient of a weight"};
        expect_close(found[0], expected[which], counts[which], names[which]);
        expect(memcmp(found[0], found[1], 4 * counts[which]) == 0, "the result of three threads");
    }
}

/* Sums of codes are exact, also with the largest activations and weights. */
static void check_codes(Window w, int limit, unsigned largest)
{
    size_t pixels = w.pictures * w.out_height * w.out_width, size = w.rows * w.columns * w.channels;
    size_t panels = parts_of(w.outputs, PANEL), count = panels * PANEL * size;
    size_t inputs = w.pictures * w.height * w.width * w.channels;
    uint8_t *activations = bytes(inputs);
    for (size_t i = 0; i < inputs; i++)
        activations[i] = (uint8_t)(i < inputs / 2 ? largest : next() & largest);
    Values x = {activations, true, 1, next() & largest, next() & largest};
    float *weight = noise(count), *step = noise(panels * PANEL), *factor = noise(panels * PANEL);
    for (size_t o = 0; o < panels * PANEL; o++)
        step[o] = (1.01f + step[o]) / limit;
    for (size_t k = 0; k < size; k++) /* the first output has the largest sums */
        weight[k * PANEL] = 4;
    Rounding grid = {panels, size, weight, step, factor, TREAD, limit, .out = bytes(4 * count)};
    float *found[2] = {bytes(4 * pixels * w.outputs), bytes(4 * pixels * w.outputs)};
    KERNELS.convolve_codes(one, &w, x, &grid, found[0], NULL);
    KERNELS.convolve_codes(three, &w, x, &grid, found[1], NULL);
    float *codes = bytes(4 * count);
    for (size_t k = 0; k < count; k++)
        codes[k] = fminf(fmaxf(rintf(weight[k] / step[k / size / PANEL * PANEL + k % PANEL]), -limit), limit);
    for (size_t i = 0; i < pixels * w.outputs; i++) {
        size_t o = i % w.outputs;
        long sum = 0;
        for (size_t tap = 0; tap < w.rows * w.columns; tap++) {
            long at = under(&w, i / w.outputs, tap);
            const float *code = codes + (o / PANEL * size + tap * w.channels) * PANEL + o % PANEL;
            for (size_t c = 0; c < w.channels; c++)
                sum += ((at < 0 ? x.border : ((const uint8_t *)x.at)[at + c]) - x.zero) * (long)code[c * PANEL];
        }
        expect(found[0][i] == (float)sum * factor[o] && found[1][i] == found[0][i], "a sum of codes");
    }
}

static Window fusable_window(size_t number)
{
    Window w = {between(1, 5), between(1, 11), between(1, 15), 8 * between(2, 5), 0, 0, 8 * between(2, 5), 1, 1, 1, 0, false};
    if (number % 3)
        w.depthwise = true, w.outputs = w.channels, w.rows = w.columns = 3, w.padding = 1, w.stride = number % 3;
    w.out_height = parts_of(w.height, w.stride);
    w.out_width = parts_of(w.width, w.stride);
    return w;
}

static void expect_like(const float *found, const float *expected, size_t count, const char *what)
{
    double *wide = zeros(count);
    for (size_t i = 0; i < count; i++)
        wide[i] = expected[i];
    expect_close(found, wide, count, what);
}

/* The fused kernels against the separate ones. */
static void check_fused(Window w)
{
    Extent e = {1, w.pictures * w.out_height * w.out_width, w.outputs};
    size_t count = e.pixels * e.channels, inputs = w.pictures * w.height * w.width * w.channels;
    size_t panels = parts_of(w.outputs, PANEL), size = w.depthwise ? 9 : w.channels, weights = panels * PANEL * size;
    Values x = any_values(inputs);
    float *weight = noise(weights), *sums = bytes(4 * count);
    PerChannel gain = {noise(w.outputs), 0}, offset = {noise(w.outputs), 0};
    Activation apart = {e, {.at = sums}, {0}, gain, offset, true, 0.25f, -3, 4, bytes(count), bytes(count), bytes(1)};
    Activation together = apart;
    together.out = bytes(count), together.trace = bytes(count);
    const float *step = noise(panels * PANEL);
    Rounding grid = {panels, size, weight, step, step, TREAD, LARGEST_CODE, .out = bytes(4 * weights)};
    for (int in_integers = x.coded && !w.depthwise; in_integers >= 0; in_integers--) {
        for (int fuses = 0; fuses < 2; fuses++)
            if (in_integers)
                KERNELS.convolve_codes(three, &w, x, &grid, sums, fuses ? &together : NULL);
            else
                KERNELS.convolve(three, &w, x, weight, sums, fuses ? &together : NULL);
        KERNELS.activate(one, &apart);
        expect(!memcmp(apart.out, together.out, count) && !memcmp(apart.trace, together.trace, count), "a fused code");
    }
    Passing passing = {e, noise(count), next() % 2 ? noise(count) : NULL, apart.trace, sums, offset, bytes(4 * count),
                       zeros(2 * w.outputs), zeros(3)};
    FusedBack job = {w, passing, x, weight, gain.at, bytes(4 * inputs), bytes(4 * weights)};
    job.passing.sums = zeros(2 * w.outputs), job.passing.totals = zeros(3);
    KERNELS.fused_back(three, &job);
    KERNELS.pass(one, &passing);
    for (size_t i = 0; i < count; i++)
        passing.passed[i] *= gain.at[i % w.outputs];
    float *back = bytes(4 * inputs), *weight_gradient = bytes(4 * weights);
    KERNELS.input_gradient(one, &w, passing.passed, weight, back);
    KERNELS.weight_gradient(one, &w, x, passing.passed, weight_gradient);
    expect_like(job.back, back, inputs, "the fused gradient of inputs");
    expect_like(job.weight_gradient, weight_gradient, weights, "the fused gradient of a weight");
    for (size_t i = 0; i < 2 * w.outputs; i++)
        expect(near(job.passing.sums[i], passing.sums[i]) && near(job.passing.totals[i % 3], passing.totals[i % 3]), "a fused sum");
}

static void check_pooling(Window w)
{
    size_t outputs = w.pictures * w.out_height * w.out_width * w.channels, inputs = w.pictures * w.height * w.width * w.channels;
    Values x = any_values(inputs), out = x;
    void *maxima = bytes(outputs * (x.coded ? 1 : 4));
    uint8_t *chosen = bytes(outputs);
    float *gradient = noise(outputs), *back = bytes(4 * inputs);
    double *expected = zeros(inputs);
    KERNELS.pool(three, &w, x, maxima, chosen);
    KERNELS.unpool(three, &w, gradient, chosen, back);
    out.at = maxima;
    for (size_t i = 0; i < outputs; i++) {
        long best = -1;
        for (size_t tap = 0; tap < w.rows * w.columns; tap++) {
            long at = under(&w, i / w.channels, tap), c = (long)(i % w.channels);
            best = at >= 0 && (best < 0 || real(x, at + c) > real(x, best)) ? at + c : best;
        }
        expect(real(out, i) == real(x, best), "a maximum");
        expected[best] += gradient[i];
    }
    expect_close(back, expected, inputs, "the gradient of a pooling");
}

static void check_channels(void)
{
    Extent e = {between(1, 3), between(1, 9), between(1, 35)};
    size_t size = e.pixels * e.channels, count = e.pictures * size, numbers = e.pictures * e.channels;
    const float *x = noise(count), *gradient = noise(count);
    PerChannel gain = {noise(e.channels), 0}, offset = {noise(numbers), e.channels};
    Activation job = {e, {.at = x}, any_values(count), gain, offset, true, 0.25f, -3, 4, bytes(count), bytes(count), bytes(e.pictures)};
    Passing back = {e, gradient, x, job.trace, x, offset, bytes(4 * count), zeros(2 * numbers), zeros(3 * e.pictures)};
    double *moments = zeros(2 * numbers), *sums = zeros(4 * numbers), *mixed = zeros(count);
    KERNELS.moments(three, e, x, moments);
    KERNELS.activate(three, &job);
    KERNELS.pass(three, &back);
    for (size_t i = 0; i < count; i++) {
        size_t c = i % e.channels, own = i / size * e.channels + c;
        double position = ((double)x[i] * gain.at[c] + offset.at[own] + real(job.other, i)) / job.step;
        double code = ((uint8_t *)job.out)[i] + job.low, inside = fmin(fmax(position, job.low), job.high);
        expect(fabs(code - inside) < 0.5001 && !job.has_nan[i / size], "a code");
        if (fabs(position - job.low) > 1e-4 && fabs(position - job.high) > 1e-4)
            expect(back.passed[i] == (position == inside ? gradient[i] + x[i] : 0), "a passed gradient");
        double centred = x[i] - offset.at[own], terms[4] = {x[i], x[i] * x[i], back.passed[i], back.passed[i] * centred};
        for (int t = 0; t < 4; t++)
            sums[4 * own + t] += terms[t];
        mixed[i] = (back.passed[i] + centred) * gain.at[c] + offset.at[own];
    }
    for (size_t own = 0; own < numbers; own++)
        for (size_t t = 0, at = own + own / e.channels * e.channels; t < 4; t++)
            expect(near((t < 2 ? moments : back.sums)[at + t % 2 * e.channels], sums[4 * own + t]), "a channel's sum");
    KERNELS.mix(three, &(Mixing){e, back.passed, x, offset, gain, gain, offset});
    expect_close(back.passed, mixed, count, "the gradient of a normalisation");
}

static void check_weights(Form form)
{
    size_t panels = between(1, 3), size = between(1, 30), outputs = panels * PANEL, count = outputs * size;
    float *weight = noise(count), *step = noise(outputs), *unit = noise(outputs), limit = form == RISE ? 3 : 64;
    for (size_t o = 0; o < outputs; o++)
        step[o] = (1.5f + step[o]) / 2 / limit;
    Rounding forth = {panels, size, weight, step, unit, form, limit, limit, 1, 1.0f / 16, -7, bytes(4 * count), zeros(2 * outputs)};
    Rounding back = forth;
    back.out = memcpy(bytes(4 * count), weight, 4 * count), back.sums = zeros(2 * outputs);
    KERNELS.round_weights(three, &forth);
    KERNELS.magnitudes(three, &forth);
    KERNELS.pass_weights(three, &back);
    double *sums = zeros(2 * outputs);
    for (size_t i = 0; i < count; i++) {
        size_t o = i / size / PANEL * PANEL + i % PANEL;
        float position = weight[i] / step[o];
        float code = fminf(fmaxf(form == RISE ? 2 * floorf(position / 2) + 1 : rintf(position), -limit), limit);
        code = form == LEADING ? 2 * floorf(fminf(code + 64, 127) / 16) - 7 : code;
        expect(forth.out[i] == code * unit[o], "a weight's level");
        expect(back.out[i] == (fabsf(position) <= limit ? weight[i] * unit[o] : 0), "a latent's gradient");
        sums[o] += fabsf(weight[i]), sums[outputs + o] += weight[i] * code;
    }
    for (size_t o = 0; o < outputs; o++)
        expect(near(forth.sums[o], sums[o]) && near(back.sums[o], sums[outputs + o]), "an output's sum");
}

static void check_descent(void)
{
    size_t count = between(1, 20000);
    Descent job = {count, noise(count), noise(count), noise(count), 0.5f, 0.1f, 0.9f, 0.01f};
    double *values = zeros(count), powers[4], squares = 0;
    for (size_t i = 0; i < count; i++) {
        double slope = 0.5 * job.gradient[i] + 0.01 * job.value[i];
        values[i] = job.value[i] - 0.1 * (slope + 0.9 * (0.9 * job.speed[i] + slope));
        squares += values[i] * values[i];
    }
    KERNELS.descend(three, &job);
    KERNELS.powers(count, job.value, powers);
    expect_close(job.value, values, count, "an update");
    expect(near(powers[1], squares), "a sum of squares");
}

int main(int count, char **arguments)
{
    (void)in_turn;
    if (count != 3)
        return 2;
    size_t cases = strtoul(arguments[1], NULL, 10);
    state = strtoul(arguments[2], NULL, 10);
    one = (Team){1, malloc((SHARED_SCRATCH + SCRATCH) * sizeof(float))};
    three = (Team){3, malloc((SHARED_SCRATCH + 3 * SCRATCH) * sizeof(float))};
    for (size_t number = 0; number < cases; number++) {
        Window w = any_window(number);
        check_convolution(w);
        if (w.depthwise)
            check_pooling(w);
        else
            check_codes(w, number / 7 % 3 ? 7 : LARGEST_CODE, number / 7 % 3 == 1 ? 15 : 255);
        w = fusable_window(number);
        check_convolution(w);
        check_fused(w);
        check_channels();
        check_weights((Form)(number % FORMS));
        check_descent();
        while (holding > 0)
            free(held[--holding]);
    }
    printf("%s: %zu cases as defined\n", KERNELS.name, cases);
    return 0;
}
