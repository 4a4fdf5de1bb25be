/* Runs the kernel without Python, for sanitizers and emulators. Reads cases, and writes their results.
 *
 * Every array has exactly its size, so that a sanitizer sees each access beyond it.
 */

#include "_shrink.c"

#include <stdio.h>

typedef struct {
    Py_ssize_t bytes, origin, shape[3], strides[3], result_shape[3], columns, rows, may_swap;
    double left, top, right, bottom;
} Case;

int main(void)
{
    for (Case given; fread(&given, sizeof given, 1, stdin) == 1;) {
        const Py_ssize_t result_bytes = given.result_shape[0] * given.result_shape[1] * given.result_shape[2];
        uint8_t *memory = malloc((size_t)given.bytes);
        const Py_buffer pixels = {.buf = memory + given.origin, .len = given.bytes, .itemsize = 1, .ndim = 3,
                                  .shape = given.shape, .strides = given.strides};
        const Py_buffer result = {.buf = malloc((size_t)result_bytes), .len = result_bytes, .itemsize = 1, .ndim = 3,
                                  .shape = given.result_shape};
        Job job = {.columns = {.from = given.left, .to = given.right}, .rows = {.from = given.top, .to = given.bottom}};
        if (fread(memory, (size_t)given.bytes, 1, stdin) != 1 ||
            describe(&job, &pixels, &result, (int)given.columns, (int)given.rows) != NULL ||
            !shrink_if_possible(&job, (int)given.may_swap))
            return 1;
        fwrite(result.buf, (size_t)result_bytes, 1, stdout);
        free(memory);
        free(result.buf);
    }
    return 0;
}
