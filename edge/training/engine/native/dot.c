/* The kernels for 64-bit ARM with dot-product instructions: Raspberry Pi 5, Jetson Orin. */

#include "engine.h"

#ifdef HAS_DOT_KERNELS

#include <sys/auxv.h>

static bool runs_here(void)
{
    return getauxval(AT_HWCAP) & HWCAP_ASIMDDP;
}

#pragma GCC target("arch=armv8.2-a+dotprod")
#define KERNELS dot_kernels
#include "kernels.h"

#endif
