/* The Python module. `_kernels.pyi` specifies its functions. */

#include "arguments.h"

#include <string.h>

#define FUNCTION(name) static PyObject *name(PyObject *module __attribute__((unused)), PyObject *args)

static const Kernels *const compiled[] = {
#ifdef HAS_AVX2_KERNELS
    &avx512_kernels,
    &avx2_kernels,
#endif
#ifdef HAS_DOT_KERNELS
    &dot_kernels,
#endif
    &baseline_kernels,
    NULL,
};

static const Kernels *kernels;

FUNCTION(use)
{
    const char *name = "";
    if (!PyArg_ParseTuple(args, "|s", &name))
        return NULL;
    for (const Kernels *const *each = compiled; *each; each++)
        if ((*each)->runs_here() && (!*name || strcmp(name, (*each)->name) == 0))
            return PyUnicode_FromString((kernels = *each)->name);
    return PyErr_Format(PyExc_ValueError, "kernels %s do not run on this processor", name);
}

FUNCTION(has_fast_bytes)
{
    (void)args;
    return PyBool_FromLong(kernels->has_fast_bytes);
}

static void require_codes(const Activation *job)
{
    require(job->low >= -255 && job->low <= 0 && job->high >= 0 && job->high - job->low <= 255,
            "at most 256 codes around 0");
}

static Extent fused_extent(const Window *w)
{
    require(can_fuse(w), "a depthwise or pointwise window that can be fused");
    return (Extent){w->pictures, w->out_height * w->out_width, w->outputs};
}

/* Fill in the activation that is fused with a convolution. None gives NULL. */
static const Activation *take_epilogue(Call *call, Activation *job, PyObject *tuple, const Window *w)
{
    PyObject *gain, *offset, *out, *trace, *has_nan;
    if (tuple == Py_None)
        return NULL;
    require(PyTuple_Check(tuple), "an epilogue as a tuple");
    if (PyErr_Occurred() ||
        !PyArg_ParseTuple(tuple, "OO(fff)OOO", &gain, &offset, &job->step, &job->low, &job->high, &out, &trace, &has_nan))
        return NULL;
    require_codes(job);
    job->extent = fused_extent(w);
    job->gain.at = floats_of(call, gain, w->outputs, READ);
    job->offset.at = floats_of(call, offset, w->outputs, READ);
    job->out = array_of(call, out, outputs_in(w), 1, WRITE);
    job->trace = array_of(call, trace, outputs_in(w), 1, WRITE | OPTIONAL);
    job->has_nan = array_of(call, has_nan, w->pictures, 1, WRITE);
    return job;
}

FUNCTION(convolve)
{
    PyObject *scratch, *x, *weight, *out, *epilogue = Py_None;
    Window w;
    if (!PyArg_ParseTuple(args, "OO&OOO|O", &scratch, window_from, &w, &x, &weight, &out, &epilogue))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    Values inputs = values_from(&call, x, inputs_in(&w), READ);
    const float *weights = floats_of(&call, weight, weights_in(&w), READ);
    float *to = floats_of(&call, out, outputs_in(&w), WRITE);
    const Activation *activation = take_epilogue(&call, &(Activation){0}, epilogue, &w);
    RUN(kernels->convolve(team, &w, inputs, weights, to, activation))
    return finish(&call);
}

FUNCTION(input_gradient)
{
    PyObject *scratch, *gradient, *weight, *out;
    Window w;
    if (!PyArg_ParseTuple(args, "OO&OOO", &scratch, window_from, &w, &gradient, &weight, &out))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    const float *slopes = floats_of(&call, gradient, outputs_in(&w), READ);
    const float *weights = floats_of(&call, weight, weights_in(&w), READ);
    float *to = floats_of(&call, out, inputs_in(&w), WRITE);
    RUN(kernels->input_gradient(team, &w, slopes, weights, to))
    return finish(&call);
}

FUNCTION(weight_gradient)
{
    PyObject *scratch, *x, *gradient, *out;
    Window w;
    if (!PyArg_ParseTuple(args, "OO&OOO", &scratch, window_from, &w, &x, &gradient, &out))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    Values inputs = values_from(&call, x, inputs_in(&w), READ);
    const float *slopes = floats_of(&call, gradient, outputs_in(&w), READ);
    float *to = floats_of(&call, out, weights_in(&w), WRITE);
    RUN(kernels->weight_gradient(team, &w, inputs, slopes, to))
    return finish(&call);
}

FUNCTION(pool)
{
    PyObject *scratch, *x, *out, *chosen;
    Window w;
    if (!PyArg_ParseTuple(args, "OO&OOO", &scratch, window_from, &w, &x, &out, &chosen))
        return NULL;
    require(w.depthwise, "a window for each channel");
    Call call = {0};
    Team team = team_of(&call, scratch);
    Values inputs = values_from(&call, x, inputs_in(&w), READ);
    void *to = array_of(&call, out, outputs_in(&w), inputs.coded ? 1 : sizeof(float), WRITE);
    uint8_t *taps = array_of(&call, chosen, outputs_in(&w), 1, WRITE | OPTIONAL);
    RUN(kernels->pool(team, &w, inputs, to, taps))
    return finish(&call);
}

FUNCTION(unpool)
{
    PyObject *scratch, *gradient, *chosen, *out;
    Window w;
    if (!PyArg_ParseTuple(args, "OO&OOO", &scratch, window_from, &w, &gradient, &chosen, &out))
        return NULL;
    require(w.depthwise, "a window for each channel");
    Call call = {0};
    Team team = team_of(&call, scratch);
    const float *slopes = floats_of(&call, gradient, outputs_in(&w), READ);
    const uint8_t *taps = array_of(&call, chosen, outputs_in(&w), 1, READ);
    float *to = floats_of(&call, out, inputs_in(&w), WRITE);
    RUN(kernels->unpool(team, &w, slopes, taps, to))
    return finish(&call);
}

static size_t count_in(Extent e)
{
    return e.pictures * e.pixels * e.channels;
}

FUNCTION(moments)
{
    PyObject *scratch, *x, *sums;
    Extent e;
    if (!PyArg_ParseTuple(args, "OO&OO", &scratch, extent_from, &e, &x, &sums))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    const float *from = floats_of(&call, x, count_in(e), READ);
    double *to = array_of(&call, sums, e.pictures * 2 * e.channels, sizeof(double), WRITE);
    RUN(kernels->moments(team, e, from, to))
    return finish(&call);
}

FUNCTION(activate)
{
    PyObject *scratch, *x, *other, *gain, *offset, *out, *trace, *has_nan;
    Activation job;
    if (!PyArg_ParseTuple(args, "OO&OOOO(fff)OOO", &scratch, extent_from, &job.extent, &x, &other, &gain, &offset,
                          &job.step, &job.low, &job.high, &out, &trace, &has_nan))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    size_t count = count_in(job.extent);
    job.x = values_from(&call, x, count, READ);
    job.other = values_from(&call, other, count, OPTIONAL);
    job.gain = per_channel(&call, gain, job.extent, OPTIONAL);
    job.offset = per_channel(&call, offset, job.extent, job.gain.at ? READ : OPTIONAL);
    job.out = either_size(&call, out, times(count, sizeof(float)), count, WRITE);
    job.coded = call.bytes == count;
    if (job.coded)
        require_codes(&job);
    job.trace = array_of(&call, trace, count, 1, WRITE | OPTIONAL);
    job.has_nan = array_of(&call, has_nan, job.extent.pictures, 1, WRITE);
    RUN(kernels->activate(team, &job))
    return finish(&call);
}

FUNCTION(pass_back)
{
    PyObject *scratch, *gradient, *other, *trace, *x, *centre, *passed, *sums, *totals;
    Passing job;
    if (!PyArg_ParseTuple(args, "OO&OOOOOOOO", &scratch, extent_from, &job.extent, &gradient, &other, &trace, &x, &centre,
                          &passed, &sums, &totals))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    size_t count = count_in(job.extent), pictures = job.extent.pictures;
    job.gradient = floats_of(&call, gradient, count, READ);
    job.other = floats_of(&call, other, count, OPTIONAL);
    job.trace = array_of(&call, trace, count, 1, OPTIONAL);
    job.x = floats_of(&call, x, count, OPTIONAL);
    job.centre = per_channel(&call, centre, job.extent, job.x ? READ : OPTIONAL);
    job.passed = floats_of(&call, passed, count, WRITE);
    job.sums = array_of(&call, sums, pictures * 2 * job.extent.channels, sizeof(double), job.x ? WRITE : OPTIONAL);
    job.totals = array_of(&call, totals, pictures * 3, sizeof(double), WRITE);
    RUN(kernels->pass(team, &job))
    return finish(&call);
}

FUNCTION(fused_back)
{
    PyObject *scratch, *gradient, *other, *trace, *centre, *gain, *x, *weight, *back, *out, *sums, *totals;
    Window w;
    if (!PyArg_ParseTuple(args, "OO&OOOOOOOOOOO", &scratch, window_from, &w, &gradient, &other, &trace, &centre,
                          &gain, &x, &weight, &back, &out, &sums, &totals))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    FusedBack job = {.window = w, .passing.extent = fused_extent(&w)};
    job.passing.gradient = floats_of(&call, gradient, outputs_in(&w), READ);
    job.passing.other = floats_of(&call, other, outputs_in(&w), OPTIONAL);
    job.passing.trace = array_of(&call, trace, outputs_in(&w), 1, READ);
    job.passing.centre.at = floats_of(&call, centre, w.outputs, READ);
    job.passing.sums = array_of(&call, sums, 2 * w.outputs, sizeof(double), WRITE);
    job.passing.totals = array_of(&call, totals, 3, sizeof(double), WRITE);
    job.gain = floats_of(&call, gain, w.outputs, READ);
    job.x = values_from(&call, x, inputs_in(&w), READ);
    job.weight = floats_of(&call, weight, weights_in(&w), READ);
    job.back = floats_of(&call, back, inputs_in(&w), WRITE | OPTIONAL);
    job.weight_gradient = floats_of(&call, out, weights_in(&w), WRITE);
    RUN(kernels->fused_back(team, &job))
    return finish(&call);
}

FUNCTION(mix)
{
    PyObject *scratch, *passed, *x, *centre, *gain, *slope, *offset;
    Mixing job;
    if (!PyArg_ParseTuple(args, "OO&OOOOOO", &scratch, extent_from, &job.extent, &passed, &x, &centre, &gain,
                          &slope, &offset))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    job.passed = floats_of(&call, passed, count_in(job.extent), WRITE);
    job.x = floats_of(&call, x, count_in(job.extent), READ);
    job.centre = per_channel(&call, centre, job.extent, READ);
    job.gain = per_channel(&call, gain, job.extent, READ);
    job.slope = per_channel(&call, slope, job.extent, READ);
    job.offset = per_channel(&call, offset, job.extent, READ);
    RUN(kernels->mix(team, &job))
    return finish(&call);
}

/* Set the weight of a job, and its shape. */
static void take_weight(Call *call, Rounding *job, PyObject *weight, size_t outputs)
{
    job->weight = either_size(call, weight, 0, 0, READ);
    require(outputs > 0 && outputs % PANEL == 0 && call->bytes > 0 && call->bytes % (outputs * sizeof(float)) == 0,
            "whole panels of weights");
    job->panels = outputs / PANEL;
    job->size = outputs ? call->bytes / sizeof(float) / outputs : 0;
}

/* Set the arrays of a job that rounds a weight. */
static void take_rounding(Call *call, Rounding *job, PyObject *weight, PyObject *step, PyObject *factor, PyObject *out)
{
    job->step = either_size(call, step, 0, 0, READ);
    size_t outputs = call->bytes / sizeof(float);
    take_weight(call, job, weight, outputs);
    job->factor = floats_of(call, factor, outputs, READ);
    job->out = floats_of(call, out, outputs * job->size, WRITE);
}

FUNCTION(convolve_codes)
{
    PyObject *scratch, *x, *weight, *step, *factor, *codes, *out, *epilogue = Py_None;
    Window w;
    Rounding job = {0};
    if (!PyArg_ParseTuple(args, "OO&OOOOO&OO|O", &scratch, window_from, &w, &x, &weight, &step, &factor, grid_from, &job,
                          &codes, &out, &epilogue))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    Values inputs = values_from(&call, x, inputs_in(&w), READ);
    take_rounding(&call, &job, weight, step, factor, codes);
    require(job.panels == parts_of(w.outputs, PANEL) && job.panels * PANEL * job.size == weights_in(&w),
            "the window's weights");
    require(inputs.coded && !w.depthwise && job.limit >= 1 && job.limit <= LARGEST_CODE,
            "codes, and a window over all channels");
    require(job.size <= LARGEST_WINDOW && w.stride <= MOST_STRIDE && w.outputs <= MOST_CHANNELS, "a smaller window");
    float *to = floats_of(&call, out, outputs_in(&w), WRITE);
    const Activation *activation = take_epilogue(&call, &(Activation){0}, epilogue, &w);
    RUN(kernels->convolve_codes(team, &w, inputs, &job, to, activation))
    return finish(&call);
}

static PyObject *on_grid(PyObject *args, bool back)
{
    PyObject *scratch, *weight, *step, *factor, *out, *sums = Py_None;
    Rounding job = {0};
    if (!PyArg_ParseTuple(args, "OOOOO&O|O", &scratch, &weight, &step, &factor, grid_from, &job, &out, &sums))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    take_rounding(&call, &job, weight, step, factor, out);
    job.sums = array_of(&call, sums, 2 * job.panels * PANEL, sizeof(double), back ? WRITE : OPTIONAL);
    RUN((back ? kernels->pass_weights : kernels->round_weights)(team, &job))
    return finish(&call);
}

FUNCTION(round_weights)
{
    return on_grid(args, false);
}

FUNCTION(pass_weights)
{
    return on_grid(args, true);
}

FUNCTION(magnitudes)
{
    PyObject *scratch, *weight, *sums;
    if (!PyArg_ParseTuple(args, "OOO", &scratch, &weight, &sums))
        return NULL;
    Rounding job = {0};
    Call call = {0};
    Team team = team_of(&call, scratch);
    job.sums = either_size(&call, sums, 0, 0, WRITE);
    take_weight(&call, &job, weight, call.bytes / (2 * sizeof(double)));
    RUN(kernels->magnitudes(team, &job))
    return finish(&call);
}

FUNCTION(descend)
{
    PyObject *scratch, *value, *speed, *gradient;
    Descent job;
    if (!PyArg_ParseTuple(args, "OOOOffff", &scratch, &value, &speed, &gradient, &job.scale, &job.rate, &job.momentum,
                          &job.decay))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    job.value = either_size(&call, value, 0, 0, WRITE);
    job.count = call.bytes / sizeof(float);
    job.speed = floats_of(&call, speed, job.count, WRITE);
    job.gradient = floats_of(&call, gradient, job.count, READ);
    RUN(kernels->descend(team, &job))
    return finish(&call);
}

FUNCTION(adam)
{
    PyObject *scratch, *weight, *speed, *square, *gradient;
    unsigned panels;
    Adam job;
    if (!PyArg_ParseTuple(args, "OIOOOOffff", &scratch, &panels, &weight, &speed, &square, &gradient, &job.rate,
                          &job.speed_share, &job.square_share, &job.tiny))
        return NULL;
    Call call = {0};
    Team team = team_of(&call, scratch);
    job.weight = either_size(&call, weight, 0, 0, WRITE);
    const size_t count = call.bytes / sizeof(float);
    job.panels = panels, job.size = panels ? count / panels / PANEL : count;
    job.speed = floats_of(&call, speed, count, WRITE), job.square = floats_of(&call, square, count, WRITE);
    job.gradient = floats_of(&call, gradient, count, READ);
    RUN(kernels->adam(team, &job))
    return finish(&call);
}

FUNCTION(powers)
{
    PyObject *x, *sums;
    if (!PyArg_ParseTuple(args, "OO", &x, &sums))
        return NULL;
    Call call = {0};
    double *to = array_of(&call, sums, 4, sizeof(double), WRITE);
    const float *from = either_size(&call, x, 0, 0, READ);
    RUN(kernels->powers(call.bytes / sizeof(float), from, to))
    return finish(&call);
}

#define METHOD(name) {#name, name, METH_VARARGS, NULL}

static PyMethodDef methods[] = {
    METHOD(use), METHOD(has_fast_bytes), METHOD(convolve), METHOD(convolve_codes), METHOD(input_gradient),
    METHOD(weight_gradient), METHOD(pool), METHOD(unpool), METHOD(moments), METHOD(activate),
    METHOD(pass_back), METHOD(mix), METHOD(round_weights), METHOD(pass_weights), METHOD(magnitudes),
    METHOD(descend), METHOD(adam), METHOD(powers), METHOD(fused_back),
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_kernels",
    .m_doc = "The kernels of the training engine; `_kernels.pyi` is their contract.",
    .m_size = -1,
    .m_methods = methods,
};

PyMODINIT_FUNC PyInit__kernels(void);
PyMODINIT_FUNC PyInit__kernels(void)
{
    for (const Kernels *const *each = compiled; !kernels; each++)
        if ((*each)->runs_here())
            kernels = *each;
    PyObject *module = PyModule_Create(&definition);
    if (module && (PyModule_AddIntMacro(module, SCRATCH) != 0 || PyModule_AddIntMacro(module, SHARED_SCRATCH) != 0 ||
                   PyModule_AddIntMacro(module, LARGEST_WINDOW) != 0))
        Py_CLEAR(module);
    return module;
}
