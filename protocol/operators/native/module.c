/* The Python modules `bitfleet.protocol.operators._binary` and `_quantized`: ONNX Runtime loads the same files through
 * `RegisterCustomOps`. */

#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <string.h>

#include "onnxruntime.h"
#include "operators.h"

static const PathBase *selected;

const PathBase *operators_path(size_t number)
{
    const PathBase *path;
    for (size_t i = 0; (path = operators_built(i)) != NULL; i++)
        if (path->runs_here() && number-- == 0)
            return path;
    return NULL;
}

const PathBase *operators_chosen(void)
{
    return selected != NULL ? selected : operators_path(0);
}

int operators_choose(const char *name)
{
    const PathBase *path;
    for (size_t i = 0; (path = operators_path(i)) != NULL; i++)
        if (strcmp(path->name, name) == 0)
            return selected = path, 1;
    return 0;
}

static PyObject *paths(PyObject *module, PyObject *nothing)
{
    (void)module, (void)nothing;
    PyObject *names = PyList_New(0);
    const PathBase *path;
    for (size_t number = 0; names != NULL && (path = operators_path(number)) != NULL; number++) {
        PyObject *name = PyUnicode_FromString(path->name);
        if (name == NULL || PyList_Append(names, name) != 0)
            Py_CLEAR(names);
        Py_XDECREF(name);
    }
    return names;
}

static PyObject *choose(PyObject *module, PyObject *argument)
{
    (void)module;
    PyObject *text = PyUnicode_AsUTF8String(argument);
    if (text == NULL)
        return NULL;
    int found = operators_choose(PyBytes_AsString(text));
    Py_DECREF(text);
    if (found)
        Py_RETURN_NONE;
    return PyErr_Format(PyExc_ValueError, "path %R: expected one of paths()", argument);
}

static PyObject *chosen(PyObject *module, PyObject *nothing)
{
    (void)module, (void)nothing;
    const PathBase *path = operators_chosen();
    if (path == NULL)
        Py_RETURN_NONE;
    return PyUnicode_FromString(path->name);
}

static PyObject *tried_with(PyObject *module, PyObject *argument)
{
    (void)module;
    PyObject *text = PyUnicode_AsUTF8String(argument);
    const char *version = text == NULL ? NULL : PyBytes_AsString(text);
    PyObject *answer = version == NULL ? NULL : PyBool_FromLong(runs_with(version));
    Py_XDECREF(text);
    return answer;
}

static PyMethodDef methods[] = {
    {"paths", paths, METH_NOARGS, "Return the names of the paths that this processor supports, fastest first."},
    {"choose", choose, METH_O, "Use this path for all new sessions."},
    {"chosen", chosen, METH_NOARGS, "Return the path that new sessions use, or None if there is none."},
    {"runs_with", tried_with, METH_O, "Whether the operators were tested with this ONNX Runtime version."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "bitfleet.protocol.operators",
    .m_doc = "Compiled operators for ONNX Runtime.",
    .m_size = 0,
    .m_methods = methods,
};

PyMODINIT_FUNC PyInit__binary(void);
PyMODINIT_FUNC PyInit__binary(void)
{
    return PyModuleDef_Init(&definition);
}

PyMODINIT_FUNC PyInit__quantized(void);
PyMODINIT_FUNC PyInit__quantized(void)
{
    return PyModuleDef_Init(&definition);
}
