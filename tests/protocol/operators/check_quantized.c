/* Checks every path that this processor supports against convolution.h, on random, hostile and edge-case layers.
 *
 * Prints a line for each path and exits with 1 at the first difference. Arguments: number of layers, seed.
 */

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "convolution.h"
#include "checks.h"

/* One output, exactly as convolution.h defines it. */
static uint8_t expected(const Definition *d, const uint8_t *x, size_t height, size_t width, size_t row, size_t column,
                        size_t output, uint8_t shortcut)
{
    int64_t sum = d->bias[output];
    for (size_t ky = 0; ky < d->rows; ky++)
        for (size_t kx = 0; kx < d->columns; kx++) {
            size_t y = row * d->row_stride + ky - d->top, at = column * d->column_stride + kx - d->left;
            for (size_t c = 0; c < d->channels; c++) {
                int value = d->x_zero;
                if (y < height && at < width)
                    value = x[(y * width + at) * d->channels + c];
                if (y < height && at < width && d->recode != NULL)
                    value = d->recode[value];
                sum += (value - d->x_zero) * d->weight[((output * d->channels + c) * d->rows + ky) * d->columns + kx];
            }
        }
    float factor = d->x_scale * d->weight_scale[output];
    factor = factor / d->y_scale;
    float level = rintf((float)(int32_t)sum * factor);
    int y = (int)fminf(fmaxf(level + (float)d->y_zero, (float)d->low), (float)d->high);
    if (d->has_shortcut)
        y = (int)fminf(fmaxf((float)(y - d->y_zero + shortcut - d->shortcut_zero + d->sum_zero), 0), 255);
    return (uint8_t)y;
}

static int compare(const Definition *d, const Path *path, size_t pictures, size_t height, size_t width)
{
    const char *wrong = convolution_fault(d);
    Layer *layer = wrong == NULL ? convolution_prepare(d, path) : NULL;
    if (layer == NULL) {
        printf("%s: refuses a sound layer: %s\n", path->base.name, wrong != NULL ? wrong : "out of memory");
        return 1;
    }
    size_t rows = layer_height(layer, height), columns = layer_width(layer, width);
    size_t inputs = pictures * height * width * d->channels, outputs = pictures * rows * columns * d->outputs;
    uint8_t *x = malloc(inputs), *y = malloc(outputs); /* exact sizes, so that a sanitizer catches any overrun */
    uint8_t *shortcut = malloc(outputs);
    for (size_t i = 0; i < inputs; i++)
        x[i] = (uint8_t)between(0, d->recode != NULL ? 255 : (size_t)d->x_high);
    for (size_t i = 0; i < outputs; i++)
        shortcut[i] = (uint8_t)next();
    int differs = layer_run(layer, x, d->has_shortcut ? shortcut : NULL, y, pictures, height, width, in_turn, NULL);
    for (size_t i = 0; i < outputs && !differs; i++) {
        size_t output = i % d->outputs, column = i / d->outputs % columns;
        size_t row = i / d->outputs / columns % rows, picture = i / d->outputs / columns / rows;
        uint8_t right = expected(d, x + picture * height * width * d->channels, height, width, row, column, output, shortcut[i]);
        if (y[i] != right) {
            printf("%s: picture %zu, row %zu, column %zu, output %zu is %d, expected %d (C %zu, O %zu, window %zux%zu,"
                   " planes %d, activations to %d)\n", path->base.name, picture, row, column, output, y[i], right,
                   d->channels, d->outputs, d->rows, d->columns, layer->planes, d->x_high);
            differs = 1;
        }
    }
    free(x), free(shortcut), free(y);
    layer_release(layer);
    return differs;
}

/* Weights of one, two, nested four and eight bits, each optionally multiplied by a unit. */
static int8_t random_weight(int kind, int unit)
{
    switch (kind) {
    case 0:
        return (int8_t)(next() % 2 ? unit : -unit);
    case 1:
        return (int8_t)(unit * (2 * (int)between(0, 3) - 3));
    case 2:
        return (int8_t)(2 * (int)between(0, 15) - 15);
    case 3:
        return (int8_t)((int)between(0, 2) - 1);
    case 4: /* few are large, as in trained networks */
        return (int8_t)(next() % 30 ? (int)between(0, 50) - 25 : (int)between(0, 128) - 64);
    default:
        return (int8_t)((int)between(0, 128) - 64);
    }
}

static int random_layer(const Path *path, int wide)
{
    Definition d = {
        .channels = wide ? 64 * between(1, 8) : between(1, 70), .outputs = wide ? between(60, 200) : between(1, 140),
        .rows = between(1, 5), .columns = between(1, 5), .row_stride = between(1, 3), .column_stride = between(1, 3),
        .x_high = (int[]){255, 255, 15, 3, 1, 0}[next() % 6], .y_zero = next() % 2 ? 128 : 0, .high = 255, .y_scale = 1,
        .has_shortcut = next() % 2, .shortcut_zero = next() % 2 ? 128 : 0, .sum_zero = next() % 2 ? 128 : 0,
    };
    if (wide && next() % 4) /* as in residual networks */
        d.rows = d.columns = 3, d.row_stride = d.column_stride = 1;
    d.x_zero = next() % 2 ? (int)between(0, (size_t)d.x_high) : 0;
    if (next() % 3 == 0)
        d.low = d.y_zero, d.high = d.y_zero + 15;
    uint8_t recode[256] = {(uint8_t)between(0, (size_t)d.x_high)};
    int highest = recode[0] + 15 < d.x_high ? recode[0] + 15 : d.x_high;
    for (int i = 1; i < 256; i++)
        recode[i] = (uint8_t)(recode[i - 1] + (recode[i - 1] < highest && next() % 12 == 0));
    if (next() % 2)
        d.recode = recode;
    d.top = next() % d.rows, d.bottom = next() % d.rows, d.left = next() % d.columns, d.right = next() % d.columns;
    size_t count = d.outputs * d.channels * d.rows * d.columns;
    int8_t *weight = malloc(count);
    float *scale = malloc(d.outputs * sizeof *scale);
    int32_t *bias = malloc(d.outputs * sizeof *bias);
    int kind = (int)between(0, 5), unit = next() % 3 ? 1 : (int)between(1, 21);
    for (size_t i = 0; i < count; i++)
        weight[i] = random_weight(kind, unit);
    for (size_t o = 0; o < d.outputs; o++)
        scale[o] = (float)between(1, 1000) * 0.004f, bias[o] = (int32_t)between(0, 2000) - 1000;
    d.weight = weight, d.weight_scale = scale, d.bias = bias;
    d.x_scale = 40.0f / sqrtf((float)(d.channels * d.rows * d.columns)) / (float)(d.x_high + 1);
    size_t height = d.rows + between(0, 6), width = d.columns + between(0, 9);
    int differs = compare(&d, path, between(1, 3), height, width);
    free(weight), free(scale), free(bias);
    return differs;
}

static int refuses(void)
{
    static const int8_t small[9] = {1}, large[9] = {65};
    const Definition sound = {.channels = 1, .outputs = 1, .rows = 3, .columns = 3, .row_stride = 1, .column_stride = 1,
                              .x_scale = 1, .y_scale = 1, .weight = small, .x_high = 255, .high = 255};
    Definition wrong[9];
    for (size_t i = 0; i < 9; i++)
        wrong[i] = sound;
    wrong[0].channels = 0, wrong[1].outputs = 0, wrong[2].rows = (size_t)1 << 62, wrong[3].row_stride = 0;
    wrong[4].left = 3, wrong[5].channels = 65536, wrong[6].weight = large;
    wrong[7].x_zero = 256, wrong[8].high = 256;
    for (size_t i = 0; i < 9; i++)
        if (convolution_fault(&wrong[i]) == NULL) {
            printf("takes unsound layer %zu\n", i);
            return 1;
        }
    return convolution_fault(&sound) != NULL;
}

int main(int count, char **arguments)
{
    int layers = count > 1 ? atoi(arguments[1]) : 100;
    uint64_t seed = count > 2 ? strtoull(arguments[2], NULL, 10) : 0;
    if (refuses())
        return 1;
    for (const Path *const *path = convolution_paths; *path != NULL; path++) {
        if (!(*path)->base.runs_here())
            continue;
        state = seed;
        for (int number = 0; number < layers; number++)
            if (random_layer(*path, number % 4 == 0))
                return 1;
        printf("%s: %d layers as defined\n", (*path)->base.name, layers);
    }
    return 0;
}
