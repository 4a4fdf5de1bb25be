/* The transforms of F(4×4, 3×3) and F(3×3, 3×3): A. Lavin, S. Gray, "Fast Algorithms for Convolutional Neural
 * Networks", CVPR 2016, arXiv 1509.09308. With a 3×3 filter g, a tile y of the output, its gradient e, and the tile d
 * of the input, whose side is longer by two:
 *
 *   y = Aᵀ [(G g Gᵀ) ⊙ (Bᵀ d B)] A            ∂L/∂g = Gᵀ [(A e Aᵀ) ⊙ (Bᵀ d B)] G
 *
 * Each function applies one matrix to one row or column, for a vector of channels. Its name ends with the side of y.
 */

#include "vectors.h"

enum { MOST_POINTS = 6 * 6 };

INLINED V plus(V sum, float factor, V v) { return fused(all(factor), v, sum); }

INLINED void by_b_transposed_4(const V d[6], V to[6])
{
    V even = plus(d[4], -4, d[2]), odd = plus(d[3], -4, d[1]), near = d[4] - d[2], far = d[3] - d[1];
    to[0] = plus(near, 4, d[0] - d[2]);
    to[1] = even + odd;
    to[2] = even - odd;
    to[3] = plus(near, 2, far);
    to[4] = plus(near, -2, far);
    to[5] = plus(d[5] - d[3], -4, far);
}

INLINED void by_a_transposed_4(const V m[6], V to[4])
{
    V sum = m[1] + m[2], difference = m[1] - m[2], far_sum = m[3] + m[4], far_difference = m[3] - m[4];
    to[0] = m[0] + sum + far_sum;
    to[1] = plus(difference, 2, far_difference);
    to[2] = plus(sum, 4, far_sum);
    to[3] = plus(difference, 8, far_difference) + m[5];
}

INLINED void by_a_4(const V e[4], V to[6])
{
    V even = e[0] + e[2], odd = e[1] + e[3], far_even = plus(e[0], 4, e[2]), far_odd = plus(e[1], 4, e[3]);
    to[0] = e[0];
    to[1] = even + odd;
    to[2] = even - odd;
    to[3] = plus(far_even, 2, far_odd);
    to[4] = plus(far_even, -2, far_odd);
    to[5] = e[3];
}

INLINED void by_g_4(const V g[3], V to[6])
{
    V even = (g[0] + g[2]) * (-1.0f / 6), far_even = plus(g[0] * (1.0f / 24), 1.0f / 6, g[2]);
    to[0] = g[0] * 0.25f;
    to[1] = plus(even, -1.0f / 6, g[1]);
    to[2] = plus(even, 1.0f / 6, g[1]);
    to[3] = plus(far_even, 1.0f / 12, g[1]);
    to[4] = plus(far_even, -1.0f / 12, g[1]);
    to[5] = g[2];
}

INLINED void by_g_transposed_4(const V m[6], V to[3])
{
    V sum = (m[1] + m[2]) * (-1.0f / 6), far_sum = m[3] + m[4];
    to[0] = plus(plus(sum, 0.25f, m[0]), 1.0f / 24, far_sum);
    to[1] = plus((m[2] - m[1]) * (1.0f / 6), 1.0f / 12, m[3] - m[4]);
    to[2] = plus(sum, 1.0f / 6, far_sum) + m[5];
}

INLINED void by_b_transposed_3(const V d[5], V to[5])
{
    V odd = d[3] - d[1];
    to[0] = plus(odd, 2, d[0] - d[2]);
    to[1] = odd - (d[1] + d[2]);
    to[2] = plus(odd, 3, d[1] - d[2]);
    to[3] = odd;
    to[4] = plus(d[4] - d[2], -2, odd);
}

INLINED void by_a_transposed_3(const V m[5], V to[3])
{
    V sum = m[1] + m[2];
    to[0] = m[0] + sum + m[3];
    to[1] = plus(m[1] - m[2], 2, m[3]);
    to[2] = plus(sum, 4, m[3]) + m[4];
}

INLINED void by_a_3(const V e[3], V to[5])
{
    V even = e[0] + e[2];
    to[0] = e[0];
    to[1] = even + e[1];
    to[2] = even - e[1];
    to[3] = plus(plus(e[0], 2, e[1]), 4, e[2]);
    to[4] = e[2];
}

INLINED void by_g_3(const V g[3], V to[5])
{
    V even = g[0] + g[2];
    to[0] = g[0] * 0.5f;
    to[1] = (even + g[1]) * -0.5f;
    to[2] = (g[1] - even) * (1.0f / 6);
    to[3] = plus(plus(g[0], 2, g[1]), 4, g[2]) * (1.0f / 6);
    to[4] = g[2];
}

INLINED void by_g_transposed_3(const V m[5], V to[3])
{
    V half = m[1] * -0.5f, even = plus(half, -1.0f / 6, m[2]);
    to[0] = plus(plus(even, 0.5f, m[0]), 1.0f / 6, m[3]);
    to[1] = plus(plus(half, 1.0f / 6, m[2]), 1.0f / 3, m[3]);
    to[2] = plus(even, 2.0f / 3, m[3]) + m[4];
}

/* Applies `by` to the columns, then to the rows, of a FROM×FROM square. The expression `read` gives element (i, j), and
 * the statement `write` stores element (i, j) of the TO×TO result, which is called `value`. */
#define ON_SQUARE(by, FROM, TO, read, write)                                                                           \
    do {                                                                                                               \
        V half[TO][FROM], before[FROM], after[TO];                                                                     \
        UNROLL for (size_t j = 0; j < FROM; j++) {                                                                     \
            UNROLL for (size_t i = 0; i < FROM; i++) before[i] = read;                                                 \
            by(before, after);                                                                                         \
            UNROLL for (size_t i = 0; i < TO; i++) half[i][j] = after[i];                                              \
        }                                                                                                              \
        UNROLL for (size_t i = 0; i < TO; i++) {                                                                       \
            by(half[i], after);                                                                                        \
            UNROLL for (size_t j = 0; j < TO; j++) {                                                                   \
                V value = after[j];                                                                                    \
                write;                                                                                                 \
            }                                                                                                          \
        }                                                                                                              \
    } while (0)

/* The same, for tiles of 3 or 4 outputs a side. The other arguments may use the constants TILE and SIDE. */
#define TRANSFORM(tile, by, FROM, TO, read, write)                                                                     \
    do {                                                                                                               \
        if ((tile) == 3) {                                                                                             \
            enum { TILE = 3, SIDE = 5 };                                                                               \
            ON_SQUARE(by##_3, FROM, TO, read, write);                                                                  \
        } else {                                                                                                       \
            enum { TILE = 4, SIDE = 6 };                                                                               \
            ON_SQUARE(by##_4, FROM, TO, read, write);                                                                  \
        }                                                                                                              \
    } while (0)
