/* Turns Python's arguments into the kernels', and checks that every array has the size that the shapes imply. */

#define Py_LIMITED_API 0x030b0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "engine.h"

enum {
    MOST_ARRAYS = 12,
    READ = 0,
    WRITE = 1,
    OPTIONAL = 2, /* None gives NULL */
};

/* The arrays that a call holds. After the first error, the functions below do nothing. */
typedef struct {
    Py_buffer held[MOST_ARRAYS];
    int count;
    size_t bytes; /* of the last one */
} Call;

static void require(bool condition, const char *expected)
{
    if (!condition && !PyErr_Occurred())
        PyErr_Format(PyExc_ValueError, "expected %s", expected);
}

/* A product that cannot overflow unnoticed. */
static size_t times(size_t a, size_t b)
{
    size_t product;
    require(!__builtin_mul_overflow(a, b, &product), "a smaller shape");
    return product;
}

/* The memory of a contiguous array that has one of two sizes, or any size if `bytes` is 0. */
static void *either_size(Call *call, PyObject *array, size_t bytes, size_t or_bytes, int use)
{
    Py_buffer *view = &call->held[call->count];
    call->bytes = 0;
    if (PyErr_Occurred() || (array == Py_None && use & OPTIONAL) ||
        PyObject_GetBuffer(array, view, use & WRITE ? PyBUF_WRITABLE : PyBUF_SIMPLE) != 0)
        return NULL;
    call->count++;
    call->bytes = (size_t)view->len;
    if (bytes && call->bytes != bytes && call->bytes != or_bytes)
        PyErr_Format(PyExc_ValueError, "an array of %zu bytes: expected %zu", call->bytes, bytes);
    return view->buf;
}

static void *array_of(Call *call, PyObject *array, size_t count, size_t item_bytes, int use)
{
    return either_size(call, array, times(count, item_bytes), 0, use);
}

static float *floats_of(Call *call, PyObject *array, size_t count, int use)
{
    return array_of(call, array, count, sizeof(float), use);
}

static Team team_of(Call *call, PyObject *scratch)
{
    float *at = either_size(call, scratch, 0, 0, WRITE);
    size_t floats = call->bytes / sizeof(float);
    require(floats >= SHARED_SCRATCH + SCRATCH, "scratch for at least one thread");
    return (Team){least((floats - SHARED_SCRATCH) / SCRATCH, MOST_THREADS), at};
}

/* From a tuple (array, step, zero, border), or None if optional. The array's size says whether it holds codes. */
static Values values_from(Call *call, PyObject *tuple, size_t count, int use)
{
    Values values = {0};
    PyObject *array;
    if (PyErr_Occurred() || (tuple == Py_None && use & OPTIONAL))
        return values;
    require(PyTuple_Check(tuple), "values as a tuple");
    if (PyErr_Occurred() || !PyArg_ParseTuple(tuple, "Ofii", &array, &values.step, &values.zero, &values.border))
        return values;
    require((unsigned)values.zero < 256 && (unsigned)values.border < 256, "a zero and a border from 0 to 255");
    values.at = either_size(call, array, times(count, sizeof(float)), count, READ);
    values.coded = call->bytes == count;
    return values;
}

static PerChannel per_channel(Call *call, PyObject *array, Extent extent, int use)
{
    size_t bytes = extent.channels * sizeof(float);
    const float *at = either_size(call, array, bytes, times(bytes, extent.pictures), use);
    return (PerChannel){at, call->bytes == bytes ? 0 : extent.channels};
}

/* A converter for "O&", from (pictures, pixels, channels). */
static int extent_from(PyObject *tuple, void *to)
{
    int pictures, pixels, channels;
    if (!PyArg_Parse(tuple, "(iii)", &pictures, &pixels, &channels))
        return 0;
    require(pictures > 0 && pixels > 0 && channels > 0 && channels <= MOST_CHANNELS, "a positive extent");
    times(times(pictures, pixels), channels);
    *(Extent *)to = (Extent){pictures, pixels, channels};
    return !PyErr_Occurred();
}

/* A converter for "O&", from (pictures, height, width, channels, outputs, rows, columns, stride, padding, depthwise). */
static int window_from(PyObject *tuple, void *to)
{
    int n[9], depthwise;
    if (!PyArg_Parse(tuple, "(iiiiiiiiip)", n, n + 1, n + 2, n + 3, n + 4, n + 5, n + 6, n + 7, n + 8, &depthwise))
        return 0;
    for (int i = 0; i < 9; i++)
        require(n[i] >= (i < 8), "positive sizes");
    Window w = {.pictures = n[0], .height = n[1], .width = n[2], .channels = n[3], .outputs = n[4], .rows = n[5],
                .columns = n[6], .stride = n[7], .padding = n[8], .depthwise = depthwise};
    require(w.rows <= w.height + 2 * w.padding && w.columns <= w.width + 2 * w.padding, "a window inside the picture");
    require(w.padding < least(w.rows, w.columns), "less padding than the window's size");
    require(!depthwise || (w.outputs == w.channels && w.rows * w.columns <= 256), "a small window for each channel");
    if (PyErr_Occurred())
        return 0;
    w.out_height = (w.height + 2 * w.padding - w.rows) / w.stride + 1;
    w.out_width = (w.width + 2 * w.padding - w.columns) / w.stride + 1;
    *(Window *)to = w;
    return 1;
}

/* A converter for "O&", from the fields of `edge.training.grids.Grid` to those of a Rounding. */
static int grid_from(PyObject *tuple, void *to)
{
    Rounding *job = to;
    int form;
    if (!PyArg_Parse(tuple, "(ifffff)", &form, &job->limit, &job->reach, &job->unit, &job->share, &job->lowest))
        return 0;
    require(form >= 0 && form < FORMS, "a form of codes");
    job->form = (Form)form;
    return !PyErr_Occurred();
}

static size_t inputs_in(const Window *w)
{
    return times(w->pictures * w->channels, w->height * w->width);
}

static size_t outputs_in(const Window *w)
{
    return times(w->pictures * w->outputs, times(w->out_height, w->out_width));
}

static size_t weights_in(const Window *w)
{
    return times(parts_of(w->outputs, PANEL) * PANEL * (w->depthwise ? 1 : w->channels), w->rows * w->columns);
}

/* Run a kernel without the interpreter's lock, unless an argument was wrong. */
#define RUN(statement)                                                                                                 \
    if (!PyErr_Occurred()) {                                                                                           \
        Py_BEGIN_ALLOW_THREADS                                                                                         \
        statement;                                                                                                     \
        Py_END_ALLOW_THREADS                                                                                           \
    }

static PyObject *finish(Call *call)
{
    while (call->count > 0)
        PyBuffer_Release(&call->held[--call->count]);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}
