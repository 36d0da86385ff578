/* The arithmetic of an exchange and of applying its deltas, each in as few passes over memory as possible.
 *
 * For finite values every result equals that of adpsgd_node/kernels/by_numpy.py bit for bit: the same operations in the
 * same order, each rounded to float (built with -ffp-contract=off). Only sums of squares are added in another order.
 *
 * Callers pass contiguous buffers. Lengths and types are checked here, as a wrong one would corrupt memory.
 */

#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdatomic.h>
#include <stdint.h>
#include <string.h>

/* Compile each loop once per generation of processors; the right copy is chosen at run time. */
#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__) && defined(__GLIBC__) && __GNUC__ >= 12
#define CLONES __attribute__((target_clones("arch=x86-64-v4", "arch=x86-64-v3", "default")))
#else
#define CLONES
#endif

#define LANES 16
/* Squares are summed in float within blocks of this many elements, and in double over the blocks. */
#define SUMMED 4096
/* Elements processed at once where intermediate values are stored: few enough for the nearest cache. */
#define BLOCK 512

/* Prefetches the BLOCK floats after these: by itself, a processor does so only to the end of a 4 KB page. Pays in loops
 * that read one stream of floats; in others it costs as much as it gains. */
static inline void fetch_next_block(const float *block) {
    for (size_t i = 0; i < BLOCK; i += 16)
        __builtin_prefetch(block + BLOCK + i);
}

static inline float value_of(uint32_t bits) {
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

static inline int32_t bits_of(float value) {
    int32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

static inline float widened(uint16_t half) { return value_of((uint32_t)half << 16); }

/* The bits without the sign: as integers they are ordered like the magnitudes of the floats. */
static inline int32_t magnitude(float value) { return bits_of(value) & 0x7fffffff; }

/* Per lane: sums of the squares of theirs - mine, of mine and of theirs, and the largest |theirs - mine|. They are
 * separate arrays, as compilers would keep a struct in memory instead of registers. */
#define LANE_SUMS                                                                                                      \
    float distance[LANES] = {0}, own[LANES] = {0}, others[LANES] = {0};                                                \
    int32_t most[LANES] = {0}

#define COUNT(LANE, THEIRS, MINE)                                                                                      \
    do {                                                                                                               \
        float t = (THEIRS), m = (MINE), delta = t - m;                                                                 \
        int32_t size = magnitude(delta);                                                                               \
        most[LANE] = size > most[LANE] ? size : most[LANE];                                                            \
        distance[LANE] += delta * delta;                                                                               \
        own[LANE] += m * m;                                                                                            \
        others[LANE] += t * t;                                                                                         \
    } while (0)

#define ADD_LANES                                                                                                      \
    for (size_t lane = 0; lane < LANES; lane++) {                                                                      \
        total[0] += distance[lane];                                                                                    \
        total[1] += own[lane];                                                                                         \
        total[2] += others[lane];                                                                                      \
        largest = most[lane] > largest ? most[lane] : largest;                                                         \
    }

CLONES static void compare_fp32(const float *restrict theirs, const float *restrict mine, size_t n,
                                double *restrict total) {
    int32_t largest = 0;
    for (size_t begin = 0, end; begin < n; begin = end) {
        end = n - begin < SUMMED ? n : begin + SUMMED;
        size_t i = begin;
        LANE_SUMS;
        for (; i + LANES <= end; i += LANES)
            for (size_t lane = 0; lane < LANES; lane++)
                COUNT(lane, theirs[i + lane], mine[i + lane]);
        for (; i < end; i++)
            COUNT(0, theirs[i], mine[i]);
        ADD_LANES
    }
    total[3] = value_of((uint32_t)largest);
}

/* Reads two adjacent elements at a time: in little-endian order they are the halves of one 32-bit word. */
typedef uint32_t Pair __attribute__((aligned(2), may_alias));

CLONES static void compare_bf16(const uint16_t *restrict theirs, const uint16_t *restrict mine, size_t n,
                                double *restrict total) {
    const Pair *restrict their_pairs = (const Pair *)theirs, *restrict my_pairs = (const Pair *)mine;
    int32_t largest = 0;
    for (size_t begin = 0, end; begin < n; begin = end) {
        end = n - begin < SUMMED ? n : begin + SUMMED;
        size_t i = begin / 2;
        LANE_SUMS;
        for (; i + LANES <= end / 2; i += LANES)
            for (size_t lane = 0; lane < LANES; lane++) {
                uint32_t two = their_pairs[i + lane], mine_too = my_pairs[i + lane];
                COUNT(lane, value_of(two << 16), value_of(mine_too << 16));
                COUNT(lane, value_of(two & 0xffff0000), value_of(mine_too & 0xffff0000));
            }
        for (i *= 2; i < end; i++)
            COUNT(0, widened(theirs[i]), widened(mine[i]));
        ADD_LANES
    }
    total[3] = value_of((uint32_t)largest);
}

/* sum += (theirs - mine) * factor */
CLONES static void move_fp32(float *restrict sum, const float *restrict theirs, const float *restrict mine, size_t n,
                             float factor) {
    for (size_t i = 0; i < n; i++) {
        float scaled = (theirs[i] - mine[i]) * factor;
        sum[i] += scaled;
    }
}

CLONES static void move_bf16(float *restrict sum, const uint16_t *restrict theirs, const uint16_t *restrict mine,
                             size_t n, float factor) {
    for (size_t i = 0; i < n; i++) {
        float scaled = (widened(theirs[i]) - widened(mine[i])) * factor;
        sum[i] += scaled;
    }
}

/* view = live + (received - applied) [+ newest] */
CLONES static void fill_view(float *restrict view, const float *restrict live, const float *restrict received,
                             const float *restrict applied, const float *restrict newest, size_t n) {
    if (newest == NULL)
        for (size_t i = 0; i < n; i++)
            view[i] = (received[i] - applied[i]) + live[i];
    else
        for (size_t i = 0; i < n; i++)
            view[i] = ((received[i] - applied[i]) + live[i]) + newest[i];
}

/* Keeps the compiler from moving memory accesses across this line, so that a killed process leaves a consistent log. */
#define IN_THIS_ORDER __atomic_signal_fence(__ATOMIC_SEQ_CST)

/* live += received - applied; applied = received: block by block through a redo log, see `DeltaApplier` in
 * adpsgd_node/model_buffer/shared.py. The daemon may write to `received` meanwhile, so each element is read only once:
 * both results must use the same value. */
CLONES static void apply_deltas(float *restrict live, const float *restrict received, float *restrict applied, size_t n,
                                float *restrict new_live, float *restrict new_applied, size_t block,
                                volatile uint64_t *restrict commit, uint64_t first) {
    for (size_t begin = 0, count; begin < n; begin += count) {
        count = n - begin < block ? n - begin : block;
        memcpy(new_applied, received + begin, count * sizeof(float));
        IN_THIS_ORDER;
        for (size_t i = 0; i < count; i++)
            new_live[i] = (new_applied[i] - applied[begin + i]) + live[begin + i];
        IN_THIS_ORDER;
        *commit = first + begin + 1;
        IN_THIS_ORDER;
        memcpy(live + begin, new_live, count * sizeof(float));
        memcpy(applied + begin, new_applied, count * sizeof(float));
        IN_THIS_ORDER;
        *commit = 0;
        IN_THIS_ORDER;
    }
}

#define INFINITE_BITS 0x7f800000

/* step = (values - anchor) * momentum; anchor = values. Returns whether all of `step` is finite. The trainer may write
 * `values` meanwhile, so each element is read only once. */
CLONES static int outer_step(float *restrict step, const float *restrict values, float *restrict anchor, size_t n,
                             float factor, float lead) {
    float present[BLOCK];
    int32_t largest = 0;
    for (size_t begin = 0, count; begin < n; begin += count) {
        count = n - begin < BLOCK ? n - begin : BLOCK;
        memcpy(present, values + begin, count * sizeof(float));
        IN_THIS_ORDER;
        for (size_t i = 0; i < count; i++) {
            float moved = present[i] - anchor[begin + i], scaled = moved * factor;
            int32_t size = magnitude(scaled);
            largest = size > largest ? size : largest;
            step[begin + i] = scaled;
            anchor[begin + i] = present[i] + moved * lead;
        }
    }
    return largest < INFINITE_BITS;
}

/* Rounds to nearest, ties to even; NaN stays NaN. */
CLONES static void round_to_bf16(const float *restrict values, uint16_t *restrict halves, size_t n) {
    for (size_t begin = 0, end; begin < n; begin = end) {
        end = n - begin < BLOCK ? n : begin + BLOCK;
        fetch_next_block(values + begin);
        for (size_t i = begin; i < end; i++) {
            int32_t bits = bits_of(values[i]);
            uint32_t rounded = (uint32_t)bits + 0x7fff + ((uint32_t)bits >> 16 & 1);
            rounded = (bits & 0x7fffffff) > INFINITE_BITS ? (uint32_t)bits | 0x400000 : rounded;
            halves[i] = (uint16_t)(rounded >> 16);
        }
    }
}

/* Values are rounded to integers in multiples of a unit, with a dither that both sides of an exchange know, and only
 * their lowest bits are sent (codecs/modulo.py). `table[(first + i) % TABLE]`, an odd number, is the dither of element
 * i and the weight of its upper bits in the checksum. */
#define TABLE 16384
#define FARTHEST_BITS 0x4e800000 /* of 2^30 */

/* Returns floor(value) for magnitudes up to 2^30. */
static inline int32_t whole_below(float value) {
    int32_t whole = (int32_t)value;
    return whole - ((float)whole > value);
}

/* Returns the value, with larger magnitudes and NaN clipped to 2^30. Compares bits instead of floats, as compilers do
 * not vectorize this with float comparisons. */
static inline float clipped(float value) {
    int32_t bits = bits_of(value), size = bits & 0x7fffffff;
    size = size < FARTHEST_BITS ? size : FARTHEST_BITS;
    return value_of((uint32_t)(size | (bits & INT32_MIN)));
}

/* The upper 24 bits of a weight, as a number from 0 to 1. */
#define DITHER(WEIGHT) ((float)(int32_t)((WEIGHT) >> 8) * 0x1p-24f)

/* The difference of two codes, wrapped to the shorter way round; 0 if both ways are equally long. */
static inline int8_t apart(uint8_t theirs, uint8_t mine, uint8_t mask, uint8_t half) {
    int8_t steps = (int8_t)(uint8_t)(((uint8_t)(theirs - mine + half) & mask) - half);
    return steps == (int8_t)-half ? 0 : steps;
}

/* The distance of two vectors of codes. */
typedef struct {
    int64_t squares; /* sum of the squared differences */
    uint8_t largest; /* largest absolute difference */
    uint8_t tied;    /* whether both ways round were equally long for an element, whose difference then counts as 0 */
} Distance;

/* Writes the differences of at most BLOCK codes to `steps`, and adds them to `distance`. Each loop uses integers of one
 * width, so that compilers process 16 or 32 elements at a time. */
static inline void differ(const uint8_t *restrict theirs, const uint8_t *restrict mine, size_t count, int bits,
                          int8_t *restrict steps, Distance *restrict distance) {
    uint8_t mask = (uint8_t)((1 << bits) - 1), half = (uint8_t)(1 << (bits - 1));
    uint8_t sizes[BLOCK], largest = distance->largest, tied = distance->tied;
    int16_t wide[BLOCK];
    int32_t sum = 0;
    for (size_t i = 0; i < count; i++)
        steps[i] = apart(theirs[i], mine[i], mask, half);
    for (size_t i = 0; i < count; i++)
        sizes[i] = (uint8_t)(steps[i] < 0 ? -steps[i] : steps[i]);
    for (size_t i = 0; i < count; i++)
        largest = sizes[i] > largest ? sizes[i] : largest;
    for (size_t i = 0; i < count; i++)
        tied |= ((uint8_t)(theirs[i] - mine[i]) & mask) == half;
    for (size_t i = 0; i < count; i++)
        wide[i] = sizes[i];
    for (size_t i = 0; i < count; i++)
        sum += (int32_t)wide[i] * wide[i];
    *distance = (Distance){distance->squares + sum, largest, tied};
}

static inline double sum_of_squares(const float *restrict values, size_t n) {
    float lanes[LANES] = {0};
    double sum = 0;
    size_t i = 0;
    for (; i + LANES <= n; i += LANES)
        for (size_t lane = 0; lane < LANES; lane++)
            lanes[lane] += values[i + lane] * values[i + lane];
    for (; i < n; i++)
        lanes[0] += values[i] * values[i];
    for (size_t lane = 0; lane < LANES; lane++)
        sum += lanes[lane];
    return sum;
}

/* Returns the checksum of the values' upper bits. With `theirs`, returns the checksum of the nearest integers that have
 * those codes, and sets `distance`. */
CLONES static uint32_t quantize(const float *restrict values, uint8_t *restrict codes, const uint8_t *restrict theirs,
                                size_t n, const uint32_t *restrict table, size_t first, float per_unit, int bits,
                                double *restrict squares, Distance *restrict distance) {
    uint32_t check = 0;
    int32_t mask = (1 << bits) - 1, wholes[BLOCK];
    int8_t steps[BLOCK];
    for (size_t begin = 0, count; begin < n; begin += count) {
        size_t at = (first + begin) % TABLE;
        count = n - begin < BLOCK ? n - begin : BLOCK;
        count = count < TABLE - at ? count : TABLE - at;
        const uint32_t *restrict weights = table + at;
        const float *restrict part = values + begin;
        fetch_next_block(part);
        double sum = sum_of_squares(part, count);
        *squares += sum;
        /* No product reaches 2^29: none needs clipping. With a larger `per_unit`, the values' squares could
         * underflow. */
        if (per_unit < 0x1p100 && sum * per_unit * per_unit < 0x1p58)
            for (size_t i = 0; i < count; i++)
                wholes[i] = whole_below(part[i] * per_unit + DITHER(weights[i]));
        else
            for (size_t i = 0; i < count; i++)
                wholes[i] = whole_below(clipped(part[i] * per_unit + DITHER(weights[i])));
        for (size_t i = 0; i < count; i++)
            codes[begin + i] = (uint8_t)(wholes[i] & mask);
        if (theirs != NULL) {
            differ(theirs + begin, codes + begin, count, bits, steps, distance);
            for (size_t i = 0; i < count; i++)
                wholes[i] += steps[i];
        }
        for (size_t i = 0; i < count; i++)
            check += (uint32_t)(wholes[i] >> bits) * weights[i];
    }
    return check;
}

CLONES static void compare_codes(const uint8_t *restrict theirs, const uint8_t *restrict mine, size_t n, int bits,
                                 Distance *restrict distance) {
    int8_t steps[BLOCK];
    for (size_t begin = 0, count; begin < n; begin += count) {
        count = n - begin < BLOCK ? n - begin : BLOCK;
        differ(theirs + begin, mine + begin, count, bits, steps, distance);
    }
}

/* sum += (theirs - mine) * unit * factor */
CLONES static void move_codes(float *restrict sum, const uint8_t *restrict theirs, const uint8_t *restrict mine,
                              size_t n, float unit, float factor, int bits) {
    uint8_t mask = (uint8_t)((1 << bits) - 1), half = (uint8_t)(1 << (bits - 1));
    int8_t steps[BLOCK];
    for (size_t begin = 0, count; begin < n; begin += count) {
        count = n - begin < BLOCK ? n - begin : BLOCK;
        for (size_t i = 0; i < count; i++)
            steps[i] = apart(theirs[begin + i], mine[begin + i], mask, half);
        for (size_t i = 0; i < count; i++) {
            float scaled = (float)steps[i] * unit * factor;
            sum[begin + i] += scaled;
        }
    }
}

/* The buffers of one call, released together. */
#define MAX_BUFFERS 6
typedef struct {
    Py_buffer views[MAX_BUFFERS];
    int count;
} Buffers;

static void release(Buffers *held) {
    while (held->count > 0)
        PyBuffer_Release(&held->views[--held->count]);
}

/* Get a contiguous buffer of `n` elements of `size` bytes; with n < 0 of any length, which is written to `length`. */
static void *take(Buffers *held, PyObject *object, int writable, Py_ssize_t size, Py_ssize_t n, Py_ssize_t *length) {
    Py_buffer *view = &held->views[held->count];
    if (PyObject_GetBuffer(object, view, writable ? PyBUF_WRITABLE : PyBUF_SIMPLE) < 0)
        return NULL;
    held->count++;
    if (view->len % size != 0 || (n >= 0 && view->len != n * size)) {
        if (n < 0)
            PyErr_Format(PyExc_ValueError, "expected a buffer of %zd-byte elements, got %zd bytes", size, view->len);
        else
            PyErr_Format(PyExc_ValueError, "expected a buffer of %zd elements of %zd bytes, got %zd bytes", n, size,
                         view->len);
        return NULL;
    }
    if (length != NULL)
        *length = view->len / size;
    return view->buf;
}

static PyObject *py_compare(PyObject *self, PyObject *args) {
    PyObject *theirs_object, *mine_object;
    int narrow;
    if (!PyArg_ParseTuple(args, "OOp", &theirs_object, &mine_object, &narrow))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n, size = narrow ? 2 : 4;
    double total[4] = {0};
    const void *theirs = take(&held, theirs_object, 0, size, -1, &n);
    const void *mine = theirs ? take(&held, mine_object, 0, size, n, NULL) : NULL;
    if (mine != NULL) {
        Py_BEGIN_ALLOW_THREADS
        if (narrow)
            compare_bf16(theirs, mine, (size_t)n, total);
        else
            compare_fp32(theirs, mine, (size_t)n, total);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    return mine == NULL ? NULL : Py_BuildValue("dddd", total[0], total[1], total[2], total[3]);
}

static PyObject *py_move(PyObject *self, PyObject *args) {
    PyObject *sum_object, *theirs_object, *mine_object;
    float factor;
    int narrow;
    if (!PyArg_ParseTuple(args, "OOOfp", &sum_object, &theirs_object, &mine_object, &factor, &narrow))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n, size = narrow ? 2 : 4;
    float *sum = take(&held, sum_object, 1, sizeof(float), -1, &n);
    const void *theirs = sum ? take(&held, theirs_object, 0, size, n, NULL) : NULL;
    const void *mine = theirs ? take(&held, mine_object, 0, size, n, NULL) : NULL;
    if (mine != NULL) {
        Py_BEGIN_ALLOW_THREADS
        if (narrow)
            move_bf16(sum, theirs, mine, (size_t)n, factor);
        else
            move_fp32(sum, theirs, mine, (size_t)n, factor);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    if (mine == NULL)
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *py_fill_view(PyObject *self, PyObject *args) {
    PyObject *view_object, *live_object, *received_object, *applied_object, *newest_object;
    if (!PyArg_ParseTuple(args, "OOOOO", &view_object, &live_object, &received_object, &applied_object, &newest_object))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n;
    float *view = take(&held, view_object, 1, sizeof(float), -1, &n);
    const float *live = view ? take(&held, live_object, 0, sizeof(float), n, NULL) : NULL;
    const float *received = live ? take(&held, received_object, 0, sizeof(float), n, NULL) : NULL;
    const float *applied = received ? take(&held, applied_object, 0, sizeof(float), n, NULL) : NULL;
    const float *newest = NULL;
    int ready = applied != NULL;
    if (ready && newest_object != Py_None)
        ready = (newest = take(&held, newest_object, 0, sizeof(float), n, NULL)) != NULL;
    if (ready) {
        Py_BEGIN_ALLOW_THREADS
        fill_view(view, live, received, applied, newest, (size_t)n);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    if (!ready)
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *py_outer_step(PyObject *self, PyObject *args) {
    PyObject *step_object, *values_object, *anchor_object;
    float factor, lead;
    if (!PyArg_ParseTuple(args, "OOOff", &step_object, &values_object, &anchor_object, &factor, &lead))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n;
    float *step = take(&held, step_object, 1, sizeof(float), -1, &n);
    const float *values = step ? take(&held, values_object, 0, sizeof(float), n, NULL) : NULL;
    float *anchor = values ? take(&held, anchor_object, 1, sizeof(float), n, NULL) : NULL;
    int finite = 0;
    if (anchor != NULL) {
        Py_BEGIN_ALLOW_THREADS
        finite = outer_step(step, values, anchor, (size_t)n, factor, lead);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    return anchor == NULL ? NULL : PyBool_FromLong(finite);
}

static PyObject *py_apply_deltas(PyObject *self, PyObject *args) {
    PyObject *live_object, *received_object, *applied_object, *new_live_object, *new_applied_object, *commit_object;
    unsigned long long first;
    if (!PyArg_ParseTuple(args, "OOOOOOK", &live_object, &received_object, &applied_object, &new_live_object,
                          &new_applied_object, &commit_object, &first))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n, block;
    float *live = take(&held, live_object, 1, sizeof(float), -1, &n);
    const float *received = live ? take(&held, received_object, 0, sizeof(float), n, NULL) : NULL;
    float *applied = received ? take(&held, applied_object, 1, sizeof(float), n, NULL) : NULL;
    float *new_live = applied ? take(&held, new_live_object, 1, sizeof(float), -1, &block) : NULL;
    float *new_applied = new_live ? take(&held, new_applied_object, 1, sizeof(float), block, NULL) : NULL;
    uint64_t *commit = new_applied ? take(&held, commit_object, 1, sizeof(uint64_t), 1, NULL) : NULL;
    int ready = commit != NULL;
    if (ready && block == 0) {
        PyErr_SetString(PyExc_ValueError, "expected a redo log of at least one element, got 0 bytes");
        ready = 0;
    }
    if (ready) {
        Py_BEGIN_ALLOW_THREADS
        apply_deltas(live, received, applied, (size_t)n, new_live, new_applied, (size_t)block, commit, first);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    if (!ready)
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *py_round_to_bf16(PyObject *self, PyObject *args) {
    PyObject *values_object, *bits_object;
    if (!PyArg_ParseTuple(args, "OO", &values_object, &bits_object))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n;
    uint16_t *bits = take(&held, bits_object, 1, sizeof(uint16_t), -1, &n);
    const float *values = bits ? take(&held, values_object, 0, sizeof(float), n, NULL) : NULL;
    if (values != NULL) {
        Py_BEGIN_ALLOW_THREADS
        round_to_bf16(values, bits, (size_t)n);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    if (values == NULL)
        return NULL;
    Py_RETURN_NONE;
}

/* Returns whether `first` and `bits` are in the range that the loops support; sets an exception if not. */
static int fitting(Py_ssize_t first, int bits) {
    if (first >= 0 && first < TABLE && bits >= 1 && bits <= 8)
        return 1;
    PyErr_Format(PyExc_ValueError, "expected first in 0 to %d and bits in 1 to 8, got first = %zd and bits = %d",
                 TABLE - 1, first, bits);
    return 0;
}

static PyObject *py_quantize(PyObject *self, PyObject *args) {
    PyObject *values_object, *codes_object, *theirs_object, *table_object;
    Py_ssize_t first;
    float per_unit;
    int bits;
    if (!PyArg_ParseTuple(args, "OOOOnfi", &values_object, &codes_object, &theirs_object, &table_object, &first,
                          &per_unit, &bits) ||
        !fitting(first, bits))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n;
    uint8_t *codes = take(&held, codes_object, 1, 1, -1, &n);
    const float *values = codes ? take(&held, values_object, 0, sizeof(float), n, NULL) : NULL;
    const uint32_t *table = values ? take(&held, table_object, 0, sizeof(uint32_t), TABLE, NULL) : NULL;
    const uint8_t *theirs = NULL;
    int ready = table != NULL;
    if (ready && theirs_object != Py_None)
        ready = (theirs = take(&held, theirs_object, 0, 1, n, NULL)) != NULL;
    uint32_t check = 0;
    double squares = 0;
    Distance distance = {0};
    if (ready) {
        Py_BEGIN_ALLOW_THREADS
        check = quantize(values, codes, theirs, (size_t)n, table, (size_t)first, per_unit, bits, &squares, &distance);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    if (!ready)
        return NULL;
    return Py_BuildValue("LdLi", distance.tied ? -1 : (long long)check, squares, (long long)distance.squares,
                         (int)distance.largest);
}

static PyObject *py_compare_codes(PyObject *self, PyObject *args) {
    PyObject *theirs_object, *mine_object;
    int bits;
    if (!PyArg_ParseTuple(args, "OOi", &theirs_object, &mine_object, &bits) || !fitting(0, bits))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n;
    const uint8_t *theirs = take(&held, theirs_object, 0, 1, -1, &n);
    const uint8_t *mine = theirs ? take(&held, mine_object, 0, 1, n, NULL) : NULL;
    Distance distance = {0};
    if (mine != NULL) {
        Py_BEGIN_ALLOW_THREADS
        compare_codes(theirs, mine, (size_t)n, bits, &distance);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    return mine == NULL ? NULL : Py_BuildValue("Li", (long long)distance.squares, (int)distance.largest);
}

static PyObject *py_move_codes(PyObject *self, PyObject *args) {
    PyObject *sum_object, *theirs_object, *mine_object;
    float unit, factor;
    int bits;
    if (!PyArg_ParseTuple(args, "OOOffi", &sum_object, &theirs_object, &mine_object, &unit, &factor, &bits) ||
        !fitting(0, bits))
        return NULL;
    Buffers held = {.count = 0};
    Py_ssize_t n;
    float *sum = take(&held, sum_object, 1, sizeof(float), -1, &n);
    const uint8_t *theirs = sum ? take(&held, theirs_object, 0, 1, n, NULL) : NULL;
    const uint8_t *mine = theirs ? take(&held, mine_object, 0, 1, n, NULL) : NULL;
    if (mine != NULL) {
        Py_BEGIN_ALLOW_THREADS
        move_codes(sum, theirs, mine, (size_t)n, unit, factor, bits);
        Py_END_ALLOW_THREADS
    }
    release(&held);
    if (mine == NULL)
        return NULL;
    Py_RETURN_NONE;
}

/* Completes this thread's earlier accesses to memory before its later ones begin; see model_buffer/ordering.py. */
static PyObject *py_fence(PyObject *self, PyObject *unused) {
    atomic_thread_fence(memory_order_seq_cst);
    Py_RETURN_NONE;
}

static PyMethodDef methods[] = {
    {"fence", py_fence, METH_NOARGS, "fence()"},
    {"compare", py_compare, METH_VARARGS,
     "compare(theirs, mine, narrow) -> three sums of squares, and the largest of theirs - mine"},
    {"move", py_move, METH_VARARGS, "move(total, theirs, mine, factor, narrow)"},
    {"fill_view", py_fill_view, METH_VARARGS, "fill_view(view, live, received, applied, newest or None)"},
    {"outer_step_with_lead", py_outer_step, METH_VARARGS,
     "outer_step_with_lead(step, values, anchor, factor, lead) -> whether it is finite"},
    {"apply_deltas", py_apply_deltas, METH_VARARGS,
     "apply_deltas(live, received, applied, new_live, new_applied, commit, first)"},
    {"round_to_bf16", py_round_to_bf16, METH_VARARGS, "round_to_bf16(values, halves)"},
    {"quantize", py_quantize, METH_VARARGS,
     "quantize(values, codes, theirs or None, table, first, per_unit, bits) -> check, squares, apart, largest"},
    {"compare_codes", py_compare_codes, METH_VARARGS, "compare_codes(theirs, mine, bits) -> squares, largest"},
    {"move_codes", py_move_codes, METH_VARARGS, "move_codes(total, theirs, mine, unit, factor, bits)"},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "_fused", NULL, 0, methods, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__fused(void) { return PyModuleDef_Init(&module); }
