#ifndef BITFLEET_X86_H
#define BITFLEET_X86_H

#include <cpuid.h>

/* Whether one instruction adds up four products of bytes (VNNI). ONNX Runtime uses it; the loops here do not, and
 * are slower there. */
static inline int multiplies_bytes(void)
{
#ifdef EVERY_PATH /* for checking the loops on such a processor */
    return 0;
#endif
    unsigned a, b, c, d;
    if (__get_cpuid_count(7, 0, &a, &b, &c, &d) && c >> 11 & 1)
        return 1;
    return __get_cpuid_count(7, 1, &a, &b, &c, &d) && a >> 4 & 1;
}

#endif
