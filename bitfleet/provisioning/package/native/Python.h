/* The part of Python's stable ABI (PEP 384), as of 3.11, that our extensions use, for 64-bit Linux.
 *
 * Builds for other machines use this file, because the building machine's headers may be missing, and describe its own
 * system and version. tests/scripts/provisioning/package/test_package.py compares it with the real ones.
 */

#ifndef BITFLEET_PYTHON_H
#define BITFLEET_PYTHON_H

#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>

/* ---- objects and errors ---- */

typedef ssize_t Py_ssize_t;

typedef struct {
    Py_ssize_t ob_refcnt;
    struct PyTypeObject *ob_type;
} PyObject;

extern PyObject _Py_NoneStruct, *PyExc_ValueError;

void Py_DecRef(PyObject *); /* accepts NULL */
PyObject *Py_NewRef(PyObject *);

#define Py_None (&_Py_NoneStruct)
#define Py_RETURN_NONE return Py_NewRef(Py_None)
#define Py_DECREF Py_DecRef
#define Py_XDECREF Py_DecRef
#define Py_CLEAR(object) (Py_DecRef(object), (object) = NULL)

PyObject *PyErr_Occurred(void);
PyObject *PyErr_Format(PyObject *, const char *, ...);
void PyErr_SetString(PyObject *, const char *);

/* ---- values ---- */

int PyArg_Parse(PyObject *, const char *, ...);
int PyArg_ParseTuple(PyObject *, const char *, ...);
PyObject *PyBool_FromLong(long);
char *PyBytes_AsString(PyObject *);
PyObject *PyUnicode_AsUTF8String(PyObject *);
PyObject *PyUnicode_FromString(const char *);
PyObject *PyList_New(Py_ssize_t);
int PyList_Append(PyObject *, PyObject *);
PyObject *PySequence_GetItem(PyObject *, Py_ssize_t);
Py_ssize_t PySequence_Size(PyObject *);
unsigned long PyType_GetFlags(struct PyTypeObject *);

#define Py_TPFLAGS_TUPLE_SUBCLASS (1UL << 26)
#define PyTuple_Check(object) ((PyType_GetFlags((object)->ob_type) & Py_TPFLAGS_TUPLE_SUBCLASS) != 0)

/* ---- arrays ---- */

typedef struct {
    void *buf;
    PyObject *obj;
    Py_ssize_t len, itemsize;
    int readonly, ndim;
    char *format;
    Py_ssize_t *shape, *strides, *suboffsets;
    void *internal;
} Py_buffer;

enum { PyBUF_SIMPLE = 0, PyBUF_WRITABLE = 1, PyBUF_ND = 8, PyBUF_STRIDES = 24 };

int PyObject_GetBuffer(PyObject *, Py_buffer *, int);
void PyBuffer_Release(Py_buffer *);

/* ---- the interpreter's lock ---- */

struct PyThreadState *PyEval_SaveThread(void);
void PyEval_RestoreThread(struct PyThreadState *);

#define Py_BEGIN_ALLOW_THREADS { struct PyThreadState *saved_thread = PyEval_SaveThread();
#define Py_END_ALLOW_THREADS PyEval_RestoreThread(saved_thread); }

/* ---- modules ---- */

typedef struct {
    const char *ml_name;
    PyObject *(*ml_meth)(PyObject *, PyObject *);
    int ml_flags;
    const char *ml_doc;
} PyMethodDef;

enum { METH_VARARGS = 1, METH_NOARGS = 4, METH_O = 8 };

struct PyModuleDef {
    struct {
        PyObject ob_base;
        void *m_init;
        Py_ssize_t m_index;
        PyObject *m_copy;
    } m_base;
    const char *m_name, *m_doc;
    Py_ssize_t m_size;
    PyMethodDef *m_methods;
    void *m_slots, *m_traverse, *m_clear, *m_free;
};

PyObject *PyModuleDef_Init(struct PyModuleDef *);
PyObject *PyModule_Create2(struct PyModuleDef *, int);
int PyModule_AddIntConstant(PyObject *, const char *, long);

#define PYTHON_ABI_VERSION 3
#define PyModuleDef_HEAD_INIT {{1, NULL}, NULL, 0, NULL}
#define PyMODINIT_FUNC __attribute__((visibility("default"))) PyObject *
#define PyModule_Create(definition) PyModule_Create2(definition, PYTHON_ABI_VERSION)
#define PyModule_AddIntMacro(module, name) PyModule_AddIntConstant(module, #name, name)

#endif
